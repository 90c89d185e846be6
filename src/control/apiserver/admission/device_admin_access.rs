//! DeviceAdminAccess: a ResourceClaim may ask for administrative access to devices only in a namespace that is
//! labelled for it.

use super::review::{Operation, Plugin, Review};
use crate::registry::Reads;
use api::{
    Object, Status,
    meta::field::{FieldError, Path},
};

const GROUP: &str = "resource.k8s.io";
const LABEL: &str = "resource.kubernetes.io/admin-access";

pub(crate) struct DeviceAdminAccess;

impl Plugin for DeviceAdminAccess {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let writes = review.scope.resource.group == GROUP && review.operation != Operation::Delete;
        let Some(claim) = review.object.as_deref().filter(|_| writes) else { return Ok(()) };
        // Access that was granted stays when the label is removed.
        let granted = review.old.map(admin_access_fields).unwrap_or_default();
        let Some(field) = admin_access_fields(claim).into_iter().find(|field| !granted.contains(field))
        else {
            return Ok(());
        };
        let server = review.scope.server;
        let namespace = server.get(&server.resource("", "namespaces"), "", review.scope.namespace).await?;
        if namespace.label(LABEL) == Some("true") {
            return Ok(());
        }
        let why =
            format!("admin access to devices requires the `{LABEL}: true` label on the containing namespace");
        let errors = vec![FieldError::forbidden(&field, why)];
        Err(Status::invalid(&review.scope.resource.group_kind(), claim.name(), errors))
    }
}

/// The fields of a claim or a template that ask for administrative access, as Kubernetes names them.
fn admin_access_fields(claim: &Object) -> Vec<Path> {
    const REQUESTS: &str = "spec.devices.requests";
    const RESULTS: &str = "status.allocation.devices.results";
    let lists = [
        (REQUESTS, "/exactly/adminAccess", REQUESTS),
        ("spec.spec.devices.requests", "/exactly/adminAccess", REQUESTS),
        (RESULTS, "/adminAccess", RESULTS),
    ];
    let first = |(list, flag, shown): (&str, &str, &str)| {
        let at =
            claim.list_at(list).iter().position(|item| item.pointer(flag).is_some_and(|on| *on == true))?;
        Some(Path::new(shown).index(at).child("adminAccess"))
    };
    lists.into_iter().filter_map(first).collect()
}
