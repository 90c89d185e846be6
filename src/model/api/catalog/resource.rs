//! One resource of the API, built-in or custom: its names, verbs, subresources, columns and schema.

use std::sync::Arc;

use meta::{
    GroupKind, GroupResource, GroupVersionKind,
    group::{api_version, is_same_group},
};
use serde_json::Value;

use super::verbs::Verbs;
use crate::{columns::Column, schema::Schema};

/// A subresource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// `status`, `scale`, `log`, ….
    pub name: String,
    /// The supported verbs; empty for a connect subresource such as `exec`, see `connect`.
    pub verbs: Verbs,
    /// The HTTP methods of a connect subresource.
    pub connect: Vec<&'static str>,
    /// The type of its body (`autoscaling/v1 Scale`, `v1 PodExecOptions`).
    pub gvk: GroupVersionKind,
}

impl Subresource {
    /// The verbs listed in discovery. For a connect subresource they are derived from its HTTP methods.
    pub fn discovery_verbs(&self) -> Vec<&'static str> {
        if self.connect.is_empty() {
            return self.verbs.names().collect();
        }
        let verb = |method: &&str| match *method {
            "DELETE" => Some("delete"),
            "GET" => Some("get"),
            "PATCH" => Some("patch"),
            "POST" => Some("create"),
            "PUT" => Some("update"),
            _ => None,
        };
        let mut verbs: Vec<_> = self.connect.iter().filter_map(verb).collect();
        verbs.sort_unstable();
        verbs
    }
}

/// One resource: what is served at `/apis/GROUP/VERSION/PLURAL`.
#[derive(Clone, Debug)]
pub struct Resource {
    /// The API group; empty for core.
    pub group: String,
    /// The version.
    pub version: String,
    /// The kind.
    pub kind: String,
    /// The plural, lower-case name.
    pub plural: String,
    /// The singular, lower-case name.
    pub singular: String,
    /// The kind of a list.
    pub list_kind: String,
    /// Short names for kubectl, such as `po`.
    pub short_names: Vec<String>,
    /// The categories that it belongs to, such as `all`.
    pub categories: Vec<String>,
    /// Whether objects live in namespaces.
    pub namespaced: bool,
    /// The supported verbs.
    pub verbs: Verbs,
    /// The subresources, such as `status` and `scale`.
    pub subresources: Vec<Subresource>,
    /// The columns of `kubectl get`.
    pub columns: Vec<Column>,
    /// The key prefix below `/registry/` (`services/specs`); empty for virtual resources.
    pub prefix: String,
    /// The type that is stored.
    pub storage: GroupVersionKind,
    /// Whether it is served without `--runtime-config`.
    pub default_on: bool,
    /// The schema; `None` accepts everything.
    pub schema: Option<Arc<Schema>>,
    /// Whether it comes from a CustomResourceDefinition.
    pub custom: bool,
    /// Further fields that field selectors may name, as dotted paths (`selectableFields` of a CRD).
    pub selectable: Vec<String>,
    /// The field paths of a custom resource's `scale` subresource.
    pub scaling: Option<Scaling>,
    /// The data shared by all versions of its CustomResourceDefinition.
    pub shared: Option<Arc<SharedByVersions>>,
    /// The warning sent to clients if this version is deprecated.
    pub deprecation: Option<String>,
}

impl Resource {
    /// `v1` or `apps/v1`.
    pub fn group_version(&self) -> String {
        api_version(&self.group, &self.version)
    }

    /// Group and plural.
    pub fn group_resource(&self) -> GroupResource {
        GroupResource::new(&self.group, &self.plural)
    }

    /// Group and kind.
    pub fn group_kind(&self) -> GroupKind {
        GroupKind::new(&self.group, &self.kind)
    }

    /// Group, version and kind.
    pub fn gvk(&self) -> GroupVersionKind {
        GroupVersionKind::new(&self.group, &self.version, &self.kind)
    }

    /// Whether objects are stored as this kind in this version.
    pub fn is_storage(&self) -> bool {
        self.is_kind(&self.storage.group, &self.storage.version, &self.storage.kind)
    }

    /// Whether this resource has keys in the store: it is not computed, and this is its storage version.
    pub fn is_stored(&self) -> bool {
        !self.prefix.is_empty() && self.is_storage()
    }

    /// Whether this resource has the given group, version and kind.
    pub fn is_kind(&self, group: &str, version: &str, kind: &str) -> bool {
        self.kind == kind && self.version == version && is_same_group(&self.group, group)
    }

    /// The subresource of this name.
    pub fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|s| s.name == name)
    }
}

/// The properties that all versions of a custom resource share.
#[derive(Clone, Debug, Default)]
pub struct SharedByVersions {
    /// The schema of each version, served or not.
    pub schemas: Vec<(String, Arc<Schema>)>,
    /// The selectable fields of all versions, as dotted paths.
    pub selectable: Vec<String>,
    /// `spec.conversion.webhook` of the definition, if the strategy is Webhook.
    pub webhook: Option<Value>,
}

/// The dotted paths of the fields that a Scale exposes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scaling {
    /// The desired replica count.
    pub replicas: String,
    /// The observed replica count.
    pub status: String,
    /// The selector of the pods; empty without one.
    pub selector: String,
}
