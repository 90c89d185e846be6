//! Maps the `apiVersion` and `kind` of an object reference to an API resource.

use crate::framework::{
    controller::{Answer, Context, Question, Resource},
    store::Stores,
};

/// Why something is not known.
#[derive(Debug, PartialEq)]
pub(crate) enum Unknown {
    /// The API server must say.
    Ask(Vec<Question>),
    /// A text for people.
    Failed(String),
}

/// The resource of a kind. Kinds with a store are known, others are asked for; the version does not matter, as all
/// versions show the same objects.
pub(crate) fn resource(context: &Context<'_>, api_version: &str, kind: &str) -> Result<Resource, Unknown> {
    let group = api_version.split_once('/').map_or("", |(group, _)| group);
    let known = Stores::resources().into_iter().find(|r| r.kind == kind && r.group == group);
    if let Some(resource) = known {
        return Ok(resource);
    }
    let question = Question::Kind { group: group.into(), kind: kind.into() };
    match context.answers.get(&question) {
        None => Err(Unknown::Ask(vec![question])),
        Some(Answer::Resources(found, _)) if !found.is_empty() => Ok(found[0].clone()),
        Some(Answer::Failed(why)) => Err(Unknown::Failed(why.clone())),
        Some(_) => Err(Unknown::Failed(format!("no matches for kind {kind:?} in group {group:?}"))),
    }
}
