//! The status with which `trireme undo` creates a custom resource again.

use crate::{admission::scope::Scope, attributes::Attributes, authz::Authorizer};
use api::{
    Object,
    meta::{
        restore::{KEEP_STATUS, VERB},
        status::Status,
    },
};
use serde_json::Value;

/// Takes the status out of a new custom resource, if the client asks to keep it.
///
/// That needs a verb of its own, because it passes by the webhooks and policies for updates of the status.
pub(super) async fn take(scope: &Scope<'_>, object: &mut Object) -> api::Result<Option<Value>> {
    let resource = scope.resource;
    let is_wanted = resource.custom && scope.options.query.is_some_and(|query| query.flag(KEEP_STATUS));
    let Some(user) = scope.user.filter(|_| is_wanted) else { return Ok(None) };
    let kind = resource.group_resource();
    let name = object.name().to_string();
    let restore = Attributes {
        subresource: "status",
        namespace: scope.namespace,
        name: &name,
        ..Attributes::resource(VERB, &kind.group, &kind.resource)
    };
    if let Some(authorizer) = Authorizer::of(scope.server)
        && authorizer.allows(user, &restore).await
    {
        return Ok(object.0.remove("status"));
    }
    let why = format!("{KEEP_STATUS} needs the verb {VERB:?} on {}/status", kind.resource);
    Err(Status::forbidden(&kind, &name, why))
}
