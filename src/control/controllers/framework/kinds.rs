//! Maps the `apiVersion` and `kind` of an object reference to an API resource.

use crate::framework::{
    controller::{Answer, Context, Question, Resource},
    store::Stores,
};

/// Why a lookup has no result.
#[derive(Debug, PartialEq)]
pub(crate) enum Unresolved {
    /// These questions must be answered first.
    Ask(Vec<Question>),
    /// The lookup failed with this message.
    Failed(String),
}

/// The resource of a kind. Kinds with a store are resolved locally, others through discovery. The version is
/// ignored, because all versions serve the same objects.
pub(crate) fn resource(context: &Context<'_>, api_version: &str, kind: &str) -> Result<Resource, Unresolved> {
    let group = api_version.split_once('/').map_or("", |(group, _)| group);
    let known = Stores::resources().into_iter().find(|r| r.kind == kind && r.group == group);
    if let Some(resource) = known {
        return Ok(resource);
    }
    let question = Question::Kind { group: group.into(), kind: kind.into() };
    match context.answers.get(&question) {
        None => Err(Unresolved::Ask(vec![question])),
        Some(Answer::Resources(found, _)) if !found.is_empty() => Ok(found[0].clone()),
        Some(Answer::Failed(why)) => Err(Unresolved::Failed(why.clone())),
        Some(_) => Err(Unresolved::Failed(format!("no matches for kind {kind:?} in group {group:?}"))),
    }
}

/// Whether a resource is built in and known to have no `scale` subresource.
pub(crate) fn lacks_scale(resource: &Resource) -> bool {
    let has_scale =
        matches!(&*resource.kind, "Deployment" | "ReplicaSet" | "ReplicationController" | "StatefulSet");
    !has_scale && Stores::resources().contains(resource)
}
