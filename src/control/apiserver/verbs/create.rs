//! The `create` verb. The name is given, or generated from `generateName`.

use super::{context::Context, decode, encode, kept_status, managed_fields, owners};
use crate::{
    admission::{self, Operation, parents, resource_quota, scope::Scope},
    registry,
    server::Server,
    side_effects,
    store::Extra,
};
use api::{
    Object,
    catalog::Resource,
    meta::status::{Reason, Status},
};
use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use std::time::Duration;
use strategy::Requester;

/// How many names are tried for a generateName.
const MAX_NAME_ATTEMPTS: usize = 8;
/// Maximum number of retries after an allocation conflict. `MAX_BACKOFF` limits the backoff.
const MAX_CONFLICT_RETRIES: u32 = 200;
const MAX_BACKOFF: Duration = Duration::from_millis(50);

pub(super) async fn create(ctx: &Context, bytes: Bytes) -> api::Result<Response> {
    let object = ctx.to_storage_version(decode::object(ctx, &bytes)?)?;
    if !ctx.info.name.is_empty() && object.name() != ctx.info.name {
        return Err(Status::bad_request("the name of the object does not match the name on the URL"));
    }
    create_and_respond(ctx, &ctx.scope(), object).await
}

/// Creates an object for a client.
pub(super) async fn create_and_respond(
    ctx: &Context,
    scope: &Scope<'_>,
    object: Object,
) -> api::Result<Response> {
    let (created, value) = insert(scope, object).await?;
    encode::stored(ctx, StatusCode::CREATED, created, value)
}

/// Creates an object as the server itself.
pub(crate) async fn as_server(server: &Server, r: &Resource, object: Object) -> api::Result<Object> {
    let namespace = if r.namespaced { object.namespace().to_string() } else { String::new() };
    insert(&Scope::server(server, r, &namespace), object).await.map(|(created, _)| created)
}

/// Creates an object. Returns it and its stored value.
async fn insert(scope: &Scope<'_>, mut object: Object) -> api::Result<(Object, Bytes)> {
    // A dry run writes nothing, so a resourceVersion cannot conflict.
    if !scope.dry_run && !matches!(object.resource_version(), "" | "0") {
        return Err(Status::bad_request("resourceVersion should not be set on objects to be created"));
    }
    let sent_name = object.name().to_string();
    mutate(scope, &sent_name, &mut object).await?;
    if !object.name().is_empty() || object.generate_name().is_empty() {
        return try_insert(scope, &sent_name, object).await;
    }
    for _ in 0..MAX_NAME_ATTEMPTS {
        match try_insert(scope, &sent_name, object.clone()).await {
            Err(status) if status.reason() == Reason::AlreadyExists => {}
            other => return other,
        }
    }
    Err(Status::generate_name_conflict(&scope.resource.group_resource(), object.generate_name()))
}

/// The steps up to mutating admission, which sees neither a generated name nor a UID.
async fn mutate(scope: &Scope<'_>, sent_name: &str, object: &mut Object) -> api::Result<()> {
    ensure_namespace(scope, object)?;
    for field in ["uid", "creationTimestamp", "selfLink", "deletionTimestamp", "deletionGracePeriodSeconds"] {
        object.metadata_mut().remove(field);
    }
    let is_unlabelled = object.labels().is_none_or(serde_json::Map::is_empty);
    scope.default_decoded(object);
    let default_labels = if is_unlabelled { object.labels().cloned() } else { None };
    owners::deduplicate(scope, object);
    match scope.user {
        Some(_) => managed_fields::update(scope, object, None)?,
        None => registry::record_server_write(scope.resource, object, None),
    }
    scope.admit_mutating(Operation::Create, sent_name, Some(object), None).await?;
    // Default labels can contain the name and the UID, so they are set again when those are known.
    if object.labels() == default_labels.as_ref() {
        object.metadata_mut().remove("labels");
    }
    Ok(())
}

async fn try_insert(scope: &Scope<'_>, sent_name: &str, mut object: Object) -> api::Result<(Object, Bytes)> {
    fill_metadata(scope.resource, &mut object);
    let name = object.name().to_string();
    if admission::may_add_fields(scope) {
        scope.default(&mut object);
    } else {
        // Some defaults contain the name or the UID.
        strategy::of(scope.resource).default(&mut object);
    }
    owners::deduplicate(scope, &mut object);
    let status = kept_status::take(scope, &mut object).await?;
    strategy::prepare_create(scope.resource, &mut object);
    if let Some(status) = status {
        object.0.insert("status".into(), status);
    }
    if let Some(user) = scope.user {
        let requester =
            Requester { name: &user.name, uid: &user.uid, groups: &user.groups, extra: &user.extra };
        strategy::of(scope.resource).set_requester(&mut object, &requester);
    }
    scope.canonicalize(&mut object);
    scope.validate(&object, None)?;
    // After a conflict, addresses and ports are allocated again from this copy.
    let unallocated = if side_effects::may_fill_fields(scope.resource) { Some(object.clone()) } else { None };
    let mut allocations = allocate_and_admit(scope, sent_name, &mut object).await?;
    // Encode once, before taking the quota lock: encoding may call a conversion webhook.
    let value = match scope.resource.webhook() {
        Some(_) => Some(scope.target(&name).encode(&object).await?),
        None => None,
    };
    for race in 0..MAX_CONFLICT_RETRIES {
        if race > 0 && (unallocated.is_some() || !allocations.compare.is_empty()) {
            if let Some(unallocated) = &unallocated {
                object.clone_from(unallocated);
            }
            allocations = allocate_and_admit(scope, sent_name, &mut object).await?;
        }
        let parents = parents::compares(scope, &name, race == 0).await?;
        let quota_lock = resource_quota::lock_namespace(scope.server, scope.resource, scope.namespace).await;
        let mut extra = resource_quota::charge(scope, &object, None, allocations.clone()).await?;
        extra.compare.extend(parents);
        if let Some(value) = scope.target(&name).insert(&mut object, value.clone(), extra).await? {
            return Ok((object, value));
        }
        drop(quota_lock);
        let pause = MAX_BACKOFF.min(Duration::from_millis(1) * (race + 1));
        tokio::time::sleep(pause.mul_f64(rand::random())).await;
    }
    Err(Status::server_timeout(&scope.resource.group_resource(), "create", 1))
}

/// Fills in allocated values, so that validating admission sees the object as it will be stored.
async fn allocate_and_admit(scope: &Scope<'_>, sent_name: &str, object: &mut Object) -> api::Result<Extra> {
    let mut allocations = side_effects::of_write(scope, object, None).await?;
    if let Some(warnings) = scope.warnings {
        strategy::warnings(scope.resource, object, None).into_iter().for_each(|text| warnings.add(text));
    }
    scope.admit_validating(Operation::Create, sent_name, Some(object), None).await?;
    scope.add_conditions(&mut allocations);
    Ok(allocations)
}

fn fill_metadata(r: &Resource, object: &mut Object) {
    if object.name().is_empty() && !object.generate_name().is_empty() {
        let name = api::meta::name::generate(object.generate_name());
        object.set_name(&name);
    } else if object.name().is_empty() && strategy::is_named_by_server(r) {
        object.set_name(&uuid::Uuid::new_v4().to_string());
    }
    object.set_meta("uid", uuid::Uuid::new_v4().to_string());
    object.set_meta("creationTimestamp", api::meta::time::now_text());
}

/// Sets the object's namespace from the request. Rejects an object that names a different one.
pub(crate) fn ensure_namespace(scope: &Scope<'_>, object: &mut Object) -> api::Result<()> {
    if !scope.resource.namespaced {
        object.set_namespace("");
        return Ok(());
    }
    let own = object.namespace();
    if !own.is_empty() && own != scope.namespace {
        let why = "the namespace of the provided object does not match the namespace sent on the request";
        return Err(Status::bad_request(why));
    }
    object.set_namespace(scope.namespace);
    Ok(())
}
