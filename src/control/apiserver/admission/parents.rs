//! The parents of a new object: its namespace, and the definition of a custom resource.
//!
//! Invariant: a create commits only while its parents are unchanged since they were seen alive. Otherwise a slow
//! request, or one to a server whose cache lags, could add an object after the deletion of a parent has emptied it.

use super::{namespace_lifecycle, scope::Scope};
use crate::{
    registry,
    store::{Compare, keys::key},
};
use api::meta::status::{Reason, Status};
use parking_lot::RwLock;
use std::{collections::BTreeMap, sync::Arc};

/// The revision of each CRD that is not being deleted, by name. The CRD controller keeps it, so that no create
/// parses a CRD.
#[derive(Default)]
pub(crate) struct LiveDefinitions(pub(crate) RwLock<BTreeMap<String, u64>>);

/// The compares for the create of `name`. The first attempt trusts the cache, and later ones read the store.
pub(crate) async fn compares(scope: &Scope<'_>, name: &str, is_first: bool) -> api::Result<Vec<Compare>> {
    let all = [namespace(scope, name, is_first).await?, definition(scope, is_first).await?];
    Ok(all.into_iter().flatten().filter(|_| !platform::planted::Bug::LateCreate.is_planted()).collect())
}

async fn namespace(scope: &Scope<'_>, name: &str, is_first: bool) -> api::Result<Option<Compare>> {
    let Scope { server, resource, namespace, .. } = *scope;
    // No transaction spans the store of Events and the main one.
    let is_checked = resource.namespaced
        && scope.user.is_some()
        && server.config().admission_enabled("NamespaceLifecycle", true)
        && Arc::ptr_eq(server.cache_of(resource), server.cache());
    if !is_checked {
        return Ok(None);
    }
    let namespaces = server.resource("", "namespaces");
    let cached = server.cache().get(&namespaces, "", namespace).filter(|_| is_first);
    let revision = match cached.filter(|entry| !namespace_lifecycle::is_terminating(&entry.object())) {
        Some(entry) => entry.revision,
        None => match registry::read_store(server, &namespaces, "", namespace).await? {
            (stored, revision) if !namespace_lifecycle::is_terminating(&stored) => revision,
            _ => return Err(namespace_lifecycle::terminating_error(scope, name)),
        },
    };
    Ok(Some(Compare::ModRevision { key: key(server.config(), &namespaces, "", namespace), revision }))
}

async fn definition(scope: &Scope<'_>, is_first: bool) -> api::Result<Option<Compare>> {
    let Scope { server, resource, .. } = *scope;
    if !resource.custom {
        return Ok(None);
    }
    let definitions = server.resource("apiextensions.k8s.io", "customresourcedefinitions");
    let name = format!("{}.{}", resource.plural, resource.group);
    let known = server.extension::<LiveDefinitions>().0.read().get(&name).copied();
    let revision = match known.filter(|_| is_first) {
        Some(revision) => revision,
        None => match registry::read_store(server, &definitions, "", &name).await {
            Ok((stored, revision)) if stored.deletion_timestamp().is_none() => revision,
            Ok(_) => return Err(Status::method_not_supported(&resource.group_resource(), "create")),
            Err(status) if status.reason() == Reason::NotFound => return Err(Status::not_found_path()),
            Err(status) => return Err(status),
        },
    };
    Ok(Some(Compare::ModRevision { key: key(server.config(), &definitions, "", &name), revision }))
}
