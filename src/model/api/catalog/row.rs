//! The constant declarations of built-in resources, from which their [`Resource`]s are built.

use meta::GroupVersionKind;

use super::{
    resource::{Resource, Subresource},
    verbs::Verbs,
};
use crate::{
    columns::{Column, ColumnSpec},
    schema::Schema,
};

/// The constant declaration of a built-in subresource.
#[derive(Clone, Copy, Debug)]
pub(super) struct SubresourceRow {
    name: &'static str,
    verbs: Verbs,
    /// The HTTP methods of a connect subresource such as `exec`; empty for others.
    connect: &'static [&'static str],
    /// The group, version and kind of its body. Empty if they are those of the parent resource.
    gvk: (&'static str, &'static str, &'static str),
}

impl SubresourceRow {
    pub(super) const fn own(name: &'static str) -> Self {
        Self { name, verbs: Verbs::SUB, connect: &[], gvk: ("", "", "") }
    }

    pub(super) const fn of(
        name: &'static str,
        verbs: Verbs,
        gvk: (&'static str, &'static str, &'static str),
    ) -> Self {
        Self { name, verbs, connect: &[], gvk }
    }

    pub(super) const fn connect(
        name: &'static str,
        methods: &'static [&'static str],
        kind: &'static str,
    ) -> Self {
        Self { name, verbs: Verbs::NONE, connect: methods, gvk: ("", "v1", kind) }
    }
}

pub(super) const STATUS: SubresourceRow = SubresourceRow::own("status");
pub(super) const SCALE: SubresourceRow =
    SubresourceRow::of("scale", Verbs::SUB, ("autoscaling", "v1", "Scale"));
pub(super) const ANY_METHOD: &[&str] = &["DELETE", "GET", "HEAD", "OPTIONS", "PATCH", "POST", "PUT"];
pub(super) const GET_POST: &[&str] = &["GET", "POST"];

/// One built-in resource.
#[derive(Clone, Copy, Debug)]
pub(super) struct Row {
    kind: &'static str,
    plural: &'static str,
    short: &'static [&'static str],
    categories: &'static [&'static str],
    namespaced: bool,
    verbs: Verbs,
    subs: &'static [SubresourceRow],
    /// The key prefix below `/registry/`; empty means the plural.
    prefix: &'static str,
    /// The storage group and version; empty means the row's own.
    storage: (&'static str, &'static str),
    columns: &'static [ColumnSpec],
    on: bool,
}

impl Row {
    pub(super) const fn new(kind: &'static str, plural: &'static str) -> Self {
        Self {
            kind,
            plural,
            short: &[],
            categories: &[],
            namespaced: true,
            verbs: Verbs::ALL,
            subs: &[],
            prefix: "",
            storage: ("", ""),
            columns: crate::columns::DEFAULT,
            on: true,
        }
    }

    pub(super) const fn short_names(mut self, names: &'static [&'static str]) -> Self {
        self.short = names;
        self
    }

    pub(super) const fn in_all(mut self) -> Self {
        self.categories = &["all"];
        self
    }

    pub(super) const fn in_api_extensions(mut self) -> Self {
        self.categories = &["api-extensions"];
        self
    }

    pub(super) const fn cluster_scoped(mut self) -> Self {
        self.namespaced = false;
        self
    }

    pub(super) const fn verbs(mut self, verbs: Verbs) -> Self {
        self.verbs = verbs;
        self
    }

    pub(super) const fn subresources(mut self, subs: &'static [SubresourceRow]) -> Self {
        self.subs = subs;
        self
    }

    pub(super) const fn prefix(mut self, prefix: &'static str) -> Self {
        self.prefix = prefix;
        self
    }

    pub(super) const fn stored_as(mut self, group: &'static str, version: &'static str) -> Self {
        self.storage = (group, version);
        self
    }

    pub(super) const fn columns(mut self, columns: &'static [ColumnSpec]) -> Self {
        self.columns = columns;
        self
    }

    pub(super) const fn disabled_by_default(mut self) -> Self {
        self.on = false;
        self
    }

    /// The key prefix. Resources without the watch verb are virtual and never stored.
    fn key_prefix(&self) -> &'static str {
        match self.prefix {
            _ if !self.verbs.contains(Verbs::WATCH) => "",
            "" => self.plural,
            prefix => prefix,
        }
    }

    /// The resource that this row declares in a group and version.
    pub(super) fn resource(&self, group: &str, version: &str) -> Resource {
        let (storage_group, storage_version) = match self.storage {
            ("", "") => (group, version),
            storage => storage,
        };
        let owned = |names: &[&str]| names.iter().map(|n| (*n).to_owned()).collect();
        Resource {
            group: group.into(),
            version: version.into(),
            kind: self.kind.into(),
            plural: self.plural.into(),
            singular: self.kind.to_lowercase(),
            list_kind: format!("{}List", self.kind),
            short_names: owned(self.short),
            categories: owned(self.categories),
            namespaced: self.namespaced,
            verbs: self.verbs,
            subresources: self.subs.iter().map(|s| subresource(group, version, self.kind, s)).collect(),
            columns: self.columns.iter().map(Column::from).collect(),
            prefix: self.key_prefix().into(),
            storage: GroupVersionKind::new(storage_group, storage_version, self.kind),
            default_on: self.on,
            schema: Schema::builtin(group, version, self.kind),
            custom: false,
            selectable: Vec::new(),
            scaling: None,
            shared: None,
            deprecation: None,
        }
    }
}

fn subresource(group: &str, version: &str, kind: &str, sub: &SubresourceRow) -> Subresource {
    let gvk = match sub.gvk {
        ("", "", "") => GroupVersionKind::new(group, version, kind),
        (g, v, k) => GroupVersionKind::new(g, v, k),
    };
    Subresource { name: sub.name.into(), verbs: sub.verbs, connect: sub.connect.to_vec(), gvk }
}

/// One version of one API group, with its resources.
pub(super) struct GroupRows {
    pub(super) group: &'static str,
    pub(super) version: &'static str,
    pub(super) rows: &'static [Row],
}
