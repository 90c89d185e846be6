//! The context of a resource request: its query and headers, parsed and validated once. It owns what a
//! [`Scope`] borrows.

use super::{managed_fields, options};
use crate::{
    admission::{
        Record,
        scope::{ClientOptions, Scope},
    },
    conversion::version::convert,
    pod_addresses,
    protocol::{
        request::RequestInfo,
        respond::{self, Accept, Shape},
        warnings::Warnings,
    },
    server::Server,
    store::fence::Fence,
    user::UserInfo,
    watchcache::WatchCache,
};
use api::{
    Object,
    catalog::Resource,
    meta::status::{Reason, Status},
};
use axum::response::Response;
use http::HeaderMap;
use std::{borrow::Cow, sync::Arc};

/// A parsed request for a resource.
pub(crate) struct Context {
    /// The server.
    pub(crate) server: Arc<Server>,
    /// The authenticated user.
    pub(crate) user: Arc<UserInfo>,
    /// The verb, resource, name and query of the request.
    pub(crate) info: Arc<RequestInfo>,
    /// The resource in the requested version.
    pub(crate) resource: Arc<Resource>,
    /// The resource in the version that the verbs work with. For a built-in kind this is the storage version.
    /// For a custom resource it is the requested version, because each version has its own rules; the
    /// registry converts to and from the storage version.
    pub(crate) stored: Arc<Resource>,
    /// The request's headers.
    pub(crate) headers: HeaderMap,
    /// What the client accepts.
    pub(crate) accept: Accept,
    /// Namespace of the objects, empty for cluster-scoped resources.
    pub(crate) namespace: String,
    /// The leader epoch that the client claims.
    pub(crate) fence: Option<Fence>,
    /// Whether to run every step except the write to the store.
    pub(crate) dry_run: bool,
    /// Field manager of the request.
    manager: String,
    warnings: Warnings,
    record: Record,
}

impl Context {
    /// Parses the query and the headers, and rejects invalid or unsupported requests.
    pub(crate) fn new(
        server: Arc<Server>,
        user: Arc<UserInfo>,
        info: Arc<RequestInfo>,
        resource: Arc<Resource>,
        headers: HeaderMap,
    ) -> api::Result<Self> {
        check_supported(&resource, &info)?;
        let accept = if pod_addresses::is_requested(&info) {
            Accept::default()
        } else {
            respond::negotiate(&headers, resource.custom)?
        };
        if matches!(accept.shape, Shape::Partial(_)) {
            check_metadata_shape(&headers, info.verb)?;
        }
        let fence = if info.read_only() || platform::planted::Bug::NoFence.is_planted() {
            None
        } else {
            Fence::from_headers(&headers)?
        };
        let dry_run = options::write(&info.query, info.verb)?;
        let stored = server.catalog().by_kind(&resource.storage).filter(|stored| !stored.custom).cloned();
        let stored = stored.unwrap_or_else(|| resource.clone());
        let namespace = if resource.namespaced { info.namespace.clone() } else { String::new() };
        let manager = managed_fields::manager_name(&info.query, &headers);
        let warnings = Warnings::default();
        let record = Record::new(&info.audit);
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

    /// The write parameters of this request.
    pub(crate) fn scope(&self) -> Scope<'_> {
        Scope {
            server: &self.server,
            user: Some(&self.user),
            resource: &self.stored,
            requested: &self.resource,
            subresource: &self.info.subresource,
            manager: Some(&self.manager),
            namespace: &self.namespace,
            fence: self.fence.as_ref(),
            dry_run: self.dry_run,
            options: ClientOptions { query: Some(&self.info.query), ..ClientOptions::default() },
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

    /// Whether cached JSON can be sent unchanged. With a conversion webhook, the cached JSON of the requested
    /// version is used.
    pub(crate) fn can_send_cached_json(&self) -> bool {
        self.accept == Accept::default() && self.is_cached_version()
    }

    /// Whether the client may see only the reduced form of the objects.
    pub(crate) fn is_reduced(&self) -> bool {
        pod_addresses::is_requested(&self.info)
    }

    /// Whether cached objects are in the requested version.
    pub(crate) fn is_cached_version(&self) -> bool {
        self.resource.is_storage() || self.resource.webhook().is_some()
    }

    /// The watch cache that holds the requested resource.
    pub(crate) fn cache(&self) -> &Arc<WatchCache> {
        self.server.cache_of(&self.stored)
    }

    /// Converts an object from the storage version to the requested version.
    pub(crate) fn to_requested_version(&self, object: Object) -> api::Result<Object> {
        convert(object, &self.stored, &self.resource)
    }

    /// Like [`Context::to_requested_version`], without a copy if the versions are the same.
    pub(crate) fn in_requested_version<'a>(&self, object: &'a Object) -> api::Result<Cow<'a, Object>> {
        let same = if self.stored.custom {
            object.api_version() == self.resource.group_version()
        } else {
            self.stored.is_kind(&self.resource.group, &self.resource.version, &self.resource.kind)
        };
        if same {
            Ok(Cow::Borrowed(object))
        } else {
            self.to_requested_version(object.clone()).map(Cow::Owned)
        }
    }

    /// Converts an object from the requested version to the storage version.
    pub(crate) fn to_storage_version(&self, object: Object) -> api::Result<Object> {
        convert(object, &self.resource, &self.stored)
    }

    /// Adds the request's warnings to a response.
    pub(crate) fn with_warnings(&self, mut response: Response) -> Response {
        self.warnings.send(response.headers_mut());
        response
    }

    /// Records a warning for the response. Duplicates are dropped, because a change may be planned several
    /// times.
    pub(crate) fn warn(&self, text: String) {
        self.warnings.add(text);
    }
}

/// Checks that a client that accepts only metadata asks for a list if the verb returns one, and otherwise not.
fn check_metadata_shape(headers: &HeaderMap, verb: &str) -> api::Result<()> {
    let (wanted, why) = match verb {
        "watch" | "delete" => return Ok(()),
        "list" | "deletecollection" => {
            ("as=PartialObjectMetadataList", "PartialObjectMetadata, but the requested object is a list")
        }
        _ => {
            ("as=PartialObjectMetadata", "PartialObjectMetadataList, but the requested object is not a list")
        }
    };
    let values = headers.get_all(http::header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    if values.flat_map(|value| value.split([',', ';'])).any(|parameter| parameter.trim() == wanted) {
        Ok(())
    } else {
        Err(Status::new(Reason::NotAcceptable, format!("you requested {why}")))
    }
}

fn check_supported(r: &Resource, info: &RequestInfo) -> api::Result<()> {
    if !r.is_served() {
        return Err(Status::not_found_path());
    }
    // For an unknown subresource of a custom resource, Kubernetes reports the object as not found.
    let gone = || {
        if r.custom { Status::not_found(&r.group_resource(), &info.name) } else { Status::not_found_path() }
    };
    let verbs = match info.subresource.as_str() {
        "" => r.verbs,
        name => r.subresource(name).ok_or_else(gone)?.verbs,
    };
    let named = !r.custom && info.verb == "create" && !info.name.is_empty() && info.subresource.is_empty();
    if named || !verbs.has(info.verb) {
        return Err(if r.custom {
            Status::method_not_supported(&r.group_resource(), info.verb)
        } else {
            Status::method_not_allowed()
        });
    }
    Ok(())
}
