//! A request for a resource as its verb sees it: query and headers, read and checked once. It owns what a [`Scope`] borrows.

use super::{Scope, convert, managers, options};
use crate::{
    admission::Record,
    authn::UserInfo,
    protocol::{
        request::RequestInfo,
        respond::{self, Accept},
        warnings::Warnings,
    },
    server::Server,
    store::fence::Fence,
};
use api::{Object, catalog::Resource, meta::status::Status};
use axum::response::Response;
use http::HeaderMap;
use std::{borrow::Cow, sync::Arc};

/// What a verb knows of its request.
pub(crate) struct Context {
    /// The server.
    pub(crate) server: Arc<Server>,
    /// Who asks.
    pub(crate) user: Arc<UserInfo>,
    /// For what.
    pub(crate) info: Arc<RequestInfo>,
    /// The resource in the version asked for.
    pub(crate) resource: Arc<Resource>,
    /// The resource in the version that is stored. A custom resource is the one asked for: each version has rules of its
    /// own, and the registry converts.
    pub(crate) stored: Arc<Resource>,
    /// The request's headers.
    pub(crate) headers: HeaderMap,
    /// What the client accepts.
    pub(crate) accept: Accept,
    /// Namespace of the objects, empty for cluster-scoped resources.
    pub(crate) namespace: String,
    /// The epoch the client claims.
    pub(crate) fence: Option<Fence>,
    /// Do everything but write.
    pub(crate) dry_run: bool,
    /// Field manager of the request.
    manager: String,
    warnings: Warnings,
    record: Record,
}

impl Context {
    /// Reads what is in the query and the headers, and refuses what cannot be.
    pub(crate) fn new(
        server: Arc<Server>,
        user: Arc<UserInfo>,
        info: Arc<RequestInfo>,
        resource: Arc<Resource>,
        headers: HeaderMap,
    ) -> api::Result<Self> {
        supported(&resource, &info)?;
        let accept = respond::negotiate(&headers, resource.custom)?;
        let fence = if info.read_only() { None } else { Fence::from_headers(&headers)? };
        let dry_run = options::write(&info.query, info.verb)?;
        let stored = server.catalog().by_kind(&resource.storage).filter(|stored| !stored.custom).cloned();
        let stored = stored.unwrap_or_else(|| resource.clone());
        let namespace = if resource.namespaced { info.namespace.clone() } else { String::new() };
        let manager = managers::name(&info.query, &headers);
        let warnings = Warnings::default();
        let record = Record::new(&info.trail);
        Ok(Context {
            server,
            user,
            info,
            resource,
            stored,
            headers,
            accept,
            namespace,
            fence,
            dry_run,
            manager,
            warnings,
            record,
        })
    }

    /// The write side of this request.
    pub(crate) fn scope(&self) -> Scope<'_> {
        Scope {
            server: &self.server,
            user: Some(&self.user),
            resource: &self.stored,
            asked: &self.resource,
            subresource: &self.info.subresource,
            manager: Some(&self.manager),
            namespace: &self.namespace,
            fence: self.fence.as_ref(),
            dry_run: self.dry_run,
            warnings: Some(&self.warnings),
            record: Some(&self.record),
        }
    }

    /// A copy that outlives the request, for a watch.
    pub(crate) fn detached(&self) -> Context {
        Context {
            server: self.server.clone(),
            user: self.user.clone(),
            info: self.info.clone(),
            resource: self.resource.clone(),
            stored: self.stored.clone(),
            headers: HeaderMap::new(),
            accept: self.accept,
            namespace: self.namespace.clone(),
            fence: None,
            dry_run: false,
            manager: String::new(),
            warnings: Warnings::default(),
            record: Record::default(),
        }
    }

    /// Whether the bytes of cached objects can go out as they are. Where a webhook converts, they are taken in the version
    /// asked for.
    pub(crate) fn plain(&self) -> bool {
        self.accept == Accept::default() && (self.resource.is_storage() || self.resource.webhook().is_some())
    }

    /// An object in the storage version, in the version asked for.
    pub(crate) fn present(&self, object: Object) -> api::Result<Object> {
        convert(object, &self.stored, &self.resource)
    }

    /// As [`Context::present`], without a copy where the versions are one.
    pub(crate) fn shown<'a>(&self, object: &'a Object) -> api::Result<Cow<'a, Object>> {
        let same = match self.stored.custom {
            true => object.api_version() == self.resource.group_version(),
            false => self.stored.is_kind(&self.resource.group, &self.resource.version, &self.resource.kind),
        };
        if same { Ok(Cow::Borrowed(object)) } else { self.present(object.clone()).map(Cow::Owned) }
    }

    /// An object in the version asked for, in the storage version.
    pub(crate) fn absorb(&self, object: Object) -> api::Result<Object> {
        convert(object, &self.resource, &self.stored)
    }

    /// An answer with the warnings that came up.
    pub(crate) fn warned(&self, mut response: Response) -> Response {
        self.warnings.send(response.headers_mut());
        response
    }

    /// Adds a warning to the answer, once: a change may be planned several times.
    pub(crate) fn warn(&self, text: String) {
        self.warnings.add(text);
    }
}

fn supported(r: &Resource, info: &RequestInfo) -> api::Result<()> {
    if !r.is_served() {
        return Err(Status::not_found_path());
    }
    // Of an object without such a part, Kubernetes says that there is no such object.
    let gone = || match r.custom {
        true => Status::not_found(&r.group_resource(), &info.name),
        false => Status::not_found_path(),
    };
    let verbs = match info.subresource.as_str() {
        "" => r.verbs,
        name => r.subresource(name).ok_or_else(gone)?.verbs,
    };
    let named = !r.custom && info.verb == "create" && !info.name.is_empty() && info.subresource.is_empty();
    if named || !verbs.has(info.verb) {
        return Err(match r.custom {
            true => Status::method_not_supported(&r.group_resource(), info.verb),
            false => Status::method_not_allowed(),
        });
    }
    Ok(())
}
