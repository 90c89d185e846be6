//! The `managedFields` of a write: the name of its field manager, and the fields that it takes over.

use crate::{admission::scope::Scope, conversion::version::convert, protocol::request::Query};
use api::{
    Object,
    meta::status::Status,
    patch::managed::{self, Writer},
};
use http::{HeaderMap, header};

/// Length limit of a manager's name, bytes.
pub(super) const MAX_MANAGER_LEN: usize = 128;

/// Name of the manager: the parameter `fieldManager`, or the program in the user agent.
pub(super) fn manager_name(query: &Query, headers: &HeaderMap) -> String {
    if let Some(name) = query.get("fieldManager") {
        return name.to_owned();
    }
    let agent = headers.get(header::USER_AGENT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let program = agent.split('/').next().unwrap_or_default();
    program.chars().filter(|c| !c.is_control()).take(MAX_MANAGER_LEN).collect()
}

/// Updates the managedFields of an object that a client creates or changes.
pub(crate) fn update(scope: &Scope<'_>, new: &mut Object, current: Option<&Object>) -> api::Result<()> {
    if scope.manager.is_none() {
        return Ok(());
    }
    match (scope.subresource, current) {
        ("" | "status", _) | (_, None) => update_in_requested_version(scope, new, current),
        (_, Some(current)) => {
            // Only the fields of that subresource will change.
            let mut narrowed = restrict_to_subresource(scope, new.clone(), current)?;
            update_in_requested_version(scope, &mut narrowed, Some(current))?;
            transfer(&mut narrowed, new);
            Ok(())
        }
    }
}

/// Updates managedFields in the version of the request, whose field names they contain.
fn update_in_requested_version(
    scope: &Scope<'_>,
    new: &mut Object,
    current: Option<&Object>,
) -> api::Result<()> {
    let (requested, stored, version) = (scope.requested, scope.resource, scope.requested.group_version());
    let writer = writer(scope, &version);
    if requested.custom || requested.is_kind(&stored.group, &stored.version, &stored.kind) {
        managed::update(requested.schema.as_deref(), current, new, &writer);
        return Ok(());
    }
    let shown = |object: &Object| convert(object.clone(), scope.resource, requested);
    let (mut converted, current) = (shown(new)?, current.map(shown).transpose()?);
    managed::update(requested.schema.as_deref(), current.as_ref(), &mut converted, &writer);
    transfer(&mut converted, new);
    Ok(())
}

/// The field manager of a request.
pub(crate) fn writer<'a>(scope: &Scope<'a>, version: &'a str) -> Writer<'a> {
    let reach = strategy::ownable_fields(scope.resource, scope.subresource);
    Writer { manager: scope.manager.unwrap_or_default(), version, subresource: scope.subresource, reach }
}

/// Returns `current` with the managedFields of `requested` and the fields that the request's subresource may
/// change.
pub(super) fn restrict_to_subresource(
    scope: &Scope<'_>,
    mut requested: Object,
    current: &Object,
) -> api::Result<Object> {
    let mut new = current.clone();
    transfer(&mut requested, &mut new);
    if !strategy::of(scope.resource).copy_subresource(scope.subresource, &requested, &mut new) {
        return Err(Status::method_not_supported(&scope.resource.group_resource(), "update"));
    }
    Ok(new)
}

/// Moves managedFields from one object to another.
fn transfer(from: &mut Object, to: &mut Object) {
    match from.metadata_mut().remove("managedFields") {
        Some(list) => to.set_meta("managedFields", list),
        None => drop(to.metadata_mut().remove("managedFields")),
    }
}
