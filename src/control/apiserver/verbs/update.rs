//! The `update` verb: replaces an object, with optimistic concurrency.

use super::{
    context::Context,
    create::ensure_namespace,
    decode, encode, managed_fields, owners,
    target::{Change, Outcome, Plan},
};
use crate::{
    admission::{self, Operation, resource_quota, scope::Scope},
    authz, registry,
    server::Server,
    side_effects,
};
use api::{
    Object,
    catalog::{GroupKind, Resource},
    meta::{
        field::{FieldError, Path},
        status::{Reason, Status},
    },
};
use axum::response::Response;
use bytes::Bytes;
use serde_json::Value;

/// Maximum attempts of a create-on-update while other clients create or delete the object.
const MAX_ATTEMPTS: usize = 8;

pub(super) async fn update(ctx: &Context, bytes: Bytes) -> api::Result<Response> {
    let mut object = ctx.to_storage_version(decode::object(ctx, &bytes)?)?;
    let name = ctx.info.name.as_str();
    check_name(&object, name, &ctx.namespace)?;
    let scope = ctx.scope();
    ensure_namespace(&scope, &mut object)?;
    let creates = scope.subresource.is_empty() && strategy::allows_create_on_update(scope.resource);
    for attempt in 1.. {
        match scope.target(name).guaranteed_update(&Update { scope, object: &object }).await {
            Ok(outcome) => return encode::updated(ctx, outcome),
            Err(status) if !creates || !is_absent(&scope, name, &status) => return Err(status),
            Err(_) => {}
        }
        match create(ctx, object.clone()).await {
            Err(status) if status.reason() == Reason::AlreadyExists && attempt < MAX_ATTEMPTS => {}
            answer => return answer,
        }
    }
    unreachable!("the loop above returns")
}

/// Whether an error says that the object itself does not exist. Admission can fail with `NotFound`, too.
pub(super) fn is_absent(scope: &Scope<'_>, name: &str, status: &Status) -> bool {
    *status == Status::not_found(&scope.resource.group_resource(), name)
}

/// Creates the object of a PUT if the user may create it.
async fn create(ctx: &Context, mut object: Object) -> api::Result<Response> {
    authorize_create(ctx, &object).await?;
    object.set_resource_version("");
    super::create::create_and_respond(ctx, &ctx.scope(), object).await
}

/// Checks an update or apply that creates its object: the user needs the verb `create`, and the object must
/// have no UID.
pub(super) async fn authorize_create(ctx: &Context, object: &Object) -> api::Result<()> {
    authz::authorize_create(&ctx.server, &ctx.user, &ctx.info).await?;
    if !object.uid().is_empty() {
        let why = format!("Precondition failed: UID in precondition: {}, UID in object meta: ", object.uid());
        return Err(Status::conflict(&ctx.stored.group_resource(), object.name(), why));
    }
    Ok(())
}

/// Checks that the name of the object, and its namespace if set, match the URL.
pub(crate) fn check_name(object: &Object, name: &str, namespace: &str) -> api::Result<()> {
    let (own, place) = (object.name(), object.namespace());
    let why = if own.is_empty() {
        format!("the name of the object ({name} based on URL) was undeterminable: name must be provided")
    } else if own != name {
        format!("the name of the object ({own}) does not match the name on the URL ({name})")
    } else if !namespace.is_empty() && !place.is_empty() && place != namespace {
        format!(
            "the namespace of the object ({place}) does not match the namespace on the request ({namespace})"
        )
    } else {
        return Ok(());
    };
    Err(Status::bad_request(why))
}

struct Update<'a> {
    scope: Scope<'a>,
    object: &'a Object,
}

impl Change for Update<'_> {
    async fn plan(&self, current: &Object) -> api::Result<Plan> {
        check_uid_precondition(&self.scope, self.object, current)?;
        check_unconditional_update(&self.scope, self.object)?;
        replace(&self.scope, self.object.clone(), current).await
    }
}

/// Rejects an update without a resourceVersion for kinds that do not allow unconditional updates.
fn check_unconditional_update(scope: &Scope<'_>, object: &Object) -> api::Result<()> {
    if !strategy::allows_unconditional_update(scope.resource) && matches!(object.resource_version(), "" | "0")
    {
        let path = Path::new("metadata").child("resourceVersion");
        let error = FieldError::invalid(&path, 0, "must be specified for an update");
        // In Kubernetes this error comes from the storage layer, so it names the resource instead of the
        // kind.
        let resource = GroupKind::new(&scope.resource.group, &scope.resource.plural);
        return Err(Status::invalid(&resource, object.name(), vec![error]));
    }
    Ok(())
}

/// Plans to write `new` over `current`: the part of an update that patches and subresources share.
pub(crate) async fn replace(scope: &Scope<'_>, mut new: Object, current: &Object) -> api::Result<Plan> {
    check_version_and_uid(scope, &new, current)?;
    let keeps_spec = scope.is_status_alone() && new.get("spec") == current.get("spec");
    leaving_out_spec(keeps_spec, &mut new, |new| scope.default_decoded(new));
    owners::deduplicate(scope, &mut new);
    managed_fields::update(scope, &mut new, Some(current))?;
    let name = current.name().to_string();
    scope.admit_mutating(Operation::Update, &name, Some(&mut new), Some(current)).await?;
    keep_system_metadata(scope, &mut new, current);
    if admission::may_add_fields(scope) {
        scope.default(&mut new);
    }
    owners::deduplicate(scope, &mut new);
    match scope.subresource {
        "status" => strategy::prepare_status_update(scope.resource, &mut new, current),
        "" => strategy::prepare_update(scope.resource, &mut new, current),
        _ => new = managed_fields::restrict_to_subresource(scope, new, current)?,
    }
    leaving_out_spec(scope.is_status_alone(), &mut new, |new| scope.canonicalize(new));
    if scope.subresource != "status" {
        strategy::set_generation(scope.resource, &mut new, current);
    }
    // An unchanged object was validated when it was written.
    if !registry::is_same(&new, current) {
        validate(scope, &new, current)?;
    }
    if let Some(warnings) = scope.warnings {
        let texts = strategy::warnings(scope.resource, &new, Some(current));
        texts.into_iter().for_each(|text| warnings.add(text));
    }
    plan_write(scope, new, current).await
}

/// Runs a pass over an object, and with `is_left_out` over all of it but the spec.
fn leaving_out_spec(is_left_out: bool, object: &mut Object, pass: impl FnOnce(&mut Object)) {
    let spec = if is_left_out { object.0.remove("spec") } else { None };
    pass(object);
    object.0.extend(spec.map(|spec| ("spec".into(), spec)));
}

/// Validates an update. A stored object may lack a default that `new` has got, which must not
/// count as a change of an immutable field.
fn validate(scope: &Scope<'_>, new: &Object, current: &Object) -> api::Result<()> {
    scope.validate(new, Some(current)).or_else(|status| {
        if !matches!(scope.subresource, "" | "status") || scope.resource.custom {
            return Err(status);
        }
        let mut defaulted = current.clone();
        scope.default(&mut defaulted);
        if defaulted == *current {
            return Err(status);
        }
        // A status update keeps the stored spec, which may differ from the defaulted one.
        scope
            .validate(new, Some(&defaulted))
            .map_err(|again| if scope.subresource.is_empty() { again } else { status })
    })
}

/// Plans the write of a valid new state: a put, a delete if the last finalizer was removed, or nothing if
/// unchanged. Validating admission sees the object as it will be stored.
pub(crate) async fn plan_write(scope: &Scope<'_>, mut new: Object, current: &Object) -> api::Result<Plan> {
    let is_finalized = is_finalized(scope.resource, &new);
    let mut extra = if is_finalized {
        side_effects::of_delete(scope, current).await?
    } else {
        side_effects::of_write(scope, &mut new, Some(current)).await?
    };
    scope.admit_validating(Operation::Update, current.name(), Some(&mut new), Some(current)).await?;
    scope.add_conditions(&mut extra);
    if is_finalized {
        return Ok(Plan::Delete(Box::new(new), extra));
    }
    let extra = resource_quota::charge(scope, &new, Some(current), extra).await?;
    let is_same = registry::is_same(&new, current) && new.get("metadata.selfLink").is_none();
    if extra == crate::store::Extra::default() && is_same {
        return Ok(Plan::Keep);
    }
    Ok(Plan::Put(Box::new(new), extra))
}

/// Whether an object that is being deleted has nothing left to wait for.
fn is_finalized(r: &Resource, object: &Object) -> bool {
    object.deletion_timestamp().is_some()
        && object.finalizers().next().is_none()
        && object.deletion_grace_period_seconds().unwrap_or(0) == 0
        && !strategy::of(r).has_spec_finalizers(object)
}

/// Checks the UID in the body of a PUT, which is a precondition.
pub(crate) fn check_uid_precondition(scope: &Scope<'_>, new: &Object, current: &Object) -> api::Result<()> {
    if !new.uid().is_empty() && new.uid() != current.uid() {
        let why = format!(
            "Precondition failed: UID in precondition: {}, UID in object meta: {}",
            new.uid(),
            current.uid()
        );
        return Err(Status::conflict(&scope.resource.group_resource(), current.name(), why));
    }
    Ok(())
}

fn check_version_and_uid(scope: &Scope<'_>, new: &Object, current: &Object) -> api::Result<()> {
    if !matches!(new.resource_version(), "" | "0") && new.resource_version() != current.resource_version() {
        return Err(Status::modified(&scope.resource.group_resource(), current.name()));
    }
    // Checked here, because subresources discard the metadata before validation.
    if !new.uid().is_empty() && new.uid() != current.uid() {
        let error = FieldError::invalid(&Path::new("metadata.uid"), new.uid(), "field is immutable");
        return Err(Status::invalid(&scope.resource.group_kind(), current.name(), vec![error]));
    }
    Ok(())
}

/// Keeps the server-owned metadata whatever the client sends. A restored backup, for example, has the
/// creation time of another object.
fn keep_system_metadata(scope: &Scope<'_>, new: &mut Object, current: &Object) {
    let absent =
        |object: &Object, field: &str| object.get(&format!("metadata.{field}")).is_none_or(Value::is_null);
    for field in ["creationTimestamp", "resourceVersion"] {
        copy(new, current, field);
    }
    if absent(new, "uid") {
        copy(new, current, "uid");
    }
    // An update cannot cancel a deletion. Only DELETE can start one, which validation enforces.
    if !absent(current, "deletionTimestamp") || absent(new, "deletionTimestamp") {
        copy(new, current, "deletionTimestamp");
    }
    if absent(new, "deletionGracePeriodSeconds") {
        copy(new, current, "deletionGracePeriodSeconds");
    }
    // In Kubernetes the store clears this field, so a dry run shows it.
    if !scope.dry_run {
        new.metadata_mut().remove("selfLink");
    }
}

fn copy(new: &mut Object, current: &Object, field: &str) {
    match current.get(&format!("metadata.{field}")) {
        Some(value) => new.set_meta(field, value.clone()),
        None => drop(new.metadata_mut().remove(field)),
    }
}

/// Reads, changes and writes as the server itself.
pub(crate) async fn as_server(
    server: &Server,
    r: &Resource,
    namespace: &str,
    name: &str,
    f: &(dyn Fn(Object) -> api::Result<Object> + Send + Sync),
) -> api::Result<Object> {
    let scope = Scope::server(server, r, namespace);
    scope.target(name).guaranteed_update(&UpdateWith { scope, f }).await.map(Outcome::object)
}

struct UpdateWith<'a> {
    scope: Scope<'a>,
    f: &'a (dyn Fn(Object) -> api::Result<Object> + Send + Sync),
}

impl Change for UpdateWith<'_> {
    async fn plan(&self, current: &Object) -> api::Result<Plan> {
        let mut new = (self.f)(current.clone())?;
        // Unlike a client, the server may write status and spec together, so the strategy's `prepare_update`
        // is skipped.
        keep_system_metadata(&self.scope, &mut new, current);
        self.scope.default(&mut new);
        registry::record_server_write(self.scope.resource, &mut new, Some(current));
        strategy::set_generation(self.scope.resource, &mut new, current);
        validate(&self.scope, &new, current)?;
        plan_write(&self.scope, new, current).await
    }
}
