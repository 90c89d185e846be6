//! NamespaceLifecycle: rejects new objects in a missing or terminating namespace, and the deletion of system
//! namespaces.

use crate::registry::Reads;
use api::{Object, meta::status::Status};

use super::{
    review::{Operation, Plugin, Review},
    scope::Scope,
};

pub(crate) struct NamespaceLifecycle;

/// Namespaces that cannot be deleted.
const UNDELETABLE: [&str; 3] = ["default", "kube-system", "kube-public"];

impl Plugin for NamespaceLifecycle {
    async fn admit(&self, review: &mut Review<'_>) -> api::Result<()> {
        if review.is("", "namespaces") && review.operation == Operation::Delete {
            return if UNDELETABLE.contains(&review.name) {
                Err(review.forbidden("this namespace may not be deleted"))
            } else {
                Ok(())
            };
        }
        let exempt = review.scope.namespace.is_empty()
            || review.is_any("", "namespaces")
            || review.operation == Operation::Delete
            || review.is_any("authorization.k8s.io", "localsubjectaccessreviews");
        if exempt {
            return Ok(());
        }
        let namespaces = review.scope.server.resource("", "namespaces");
        let terminating = match review.scope.server.cached_get(&namespaces, "", review.scope.namespace) {
            Some(namespace) => is_terminating(&namespace),
            // The cache may not have a new namespace yet.
            None => is_terminating(&review.scope.server.get(&namespaces, "", review.scope.namespace).await?),
        };
        if terminating && review.operation == Operation::Create {
            Err(with_cause(review.scope, |why| review.forbidden(why)))
        } else {
            Ok(())
        }
    }
}

pub(super) fn is_terminating(namespace: &Object) -> bool {
    namespace.str_at("status.phase") == "Terminating"
}

/// The error for the create of `name` in a terminating namespace.
pub(super) fn terminating_error(scope: &Scope<'_>, name: &str) -> Status {
    with_cause(scope, |why| Status::forbidden(&scope.resource.group_resource(), name, why))
}

fn with_cause(scope: &Scope<'_>, forbidden: impl FnOnce(String) -> Status) -> Status {
    let namespace = scope.namespace;
    let why = format!("unable to create new content in namespace {namespace} because it is being terminated");
    let cause = format!("namespace {namespace} is being terminated");
    forbidden(why).with_cause("NamespaceTerminating", &cause, "metadata.namespace")
}
