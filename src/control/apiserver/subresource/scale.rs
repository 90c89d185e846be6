//! `scale`: the replicas of a workload as an autoscaling/v1 Scale.
//!
//! Paths of the replicas fields are the built-in kinds' own, or those a CRD names.

use super::call::canonicalize;
use crate::{
    admission::{Operation, scope::Scope},
    protocol::{
        respond::{self, Shape},
        table,
    },
    registry::Reads,
    verbs::{Change, Context, Plan, create::ensure_namespace, decode, managed_fields, patch, update},
};
use api::{
    Object, Resource,
    catalog::{GroupKind, Scaling},
    meta::{
        field::{FieldError, Path},
        selector::LabelSelector,
        status::Status,
    },
    patch::managed,
};
use axum::response::Response;
use http::StatusCode;
use serde_json::{Value, json};
use std::sync::Arc;

pub(super) async fn run(ctx: &Context, bytes: bytes::Bytes) -> api::Result<Response> {
    let (paths, name) = (scaling(ctx), ctx.info.name.as_str());
    if ctx.info.verb == "get" {
        let object = ctx.server.get(&ctx.stored, &ctx.namespace, name).await?;
        return answer(ctx, to_scale(&object, &paths));
    }
    let change = SetScale { ctx, scope: ctx.scope(), paths: &paths, bytes };
    let outcome = ctx.scope().target(name).guaranteed_update(&change).await?;
    answer(ctx, to_scale(&outcome.object(), &paths))
}

/// Responds with a Scale in the form that the client accepts.
fn answer(ctx: &Context, scale: Value) -> api::Result<Response> {
    let shown = match ctx.accept.shape {
        Shape::Plain => scale,
        Shape::Partial(version) => respond::partial(&Object::try_from(scale)?, version),
        Shape::Table(version) => {
            let resource =
                Resource { columns: api::table::scale_columns(), ..Resource::clone(&ctx.resource) };
            let metadata = json!({"resourceVersion": scale["metadata"]["resourceVersion"]});
            table::render(
                &resource,
                &ctx.info.query,
                &[Arc::new(Object::try_from(scale)?)],
                version,
                metadata,
            )?
        }
    };
    Ok(respond::value(ctx.accept, StatusCode::OK, &shown))
}

/// The paths of the scale fields. They are the same for all built-in kinds.
fn scaling(ctx: &Context) -> Scaling {
    ctx.resource.scaling.clone().unwrap_or_else(|| Scaling {
        replicas: "spec.replicas".into(),
        status: "status.replicas".into(),
        selector: "spec.selector".into(),
    })
}

fn to_scale(object: &Object, paths: &Scaling) -> Value {
    let meta = |field: &str| object.get(&format!("metadata.{field}")).cloned().unwrap_or(Value::Null);
    let mut metadata = json!({});
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if !meta(field).is_null() {
            metadata[field] = meta(field);
        }
    }
    let mut scale = json!({
        "kind": "Scale",
        "apiVersion": "autoscaling/v1",
        "metadata": metadata,
        "spec": {},
        "status": {"replicas": object.i64_at(&paths.status).unwrap_or(0)},
    });
    if let Some(replicas) = object.i64_at(&paths.replicas).filter(|replicas| *replicas != 0) {
        scale["spec"]["replicas"] = replicas.into();
    }
    let selector = selector_text(object.get(&paths.selector));
    if !selector.is_empty() {
        scale["status"]["selector"] = selector.into();
    }
    scale
}

/// Formats a selector as a string. The input is a string, a map of labels, or a LabelSelector.
fn selector_text(selector: Option<&Value>) -> String {
    match selector {
        Some(Value::String(text)) => text.clone(),
        Some(Value::Object(map)) if map.values().all(Value::is_string) => {
            LabelSelector::from_map(map).to_string()
        }
        Some(Value::Object(_)) => {
            LabelSelector::from_value(selector).map(|s| s.to_string()).unwrap_or_default()
        }
        _ => String::new(),
    }
}

struct SetScale<'a> {
    ctx: &'a Context,
    scope: Scope<'a>,
    paths: &'a Scaling,
    bytes: bytes::Bytes,
}

impl SetScale<'_> {
    async fn requested_scale(&self, current: &Object) -> api::Result<Object> {
        if self.ctx.info.verb != "patch" {
            let wanted = decode::object(self.ctx, &self.bytes)?;
            update::check_name(&wanted, current.name(), &self.ctx.namespace)?;
            return Ok(wanted);
        }
        patch::Patch::read(self.ctx, &self.bytes)?.apply(to_scale(current, self.paths)).await
    }
}

impl Change for SetScale<'_> {
    async fn plan(&self, current: &Object) -> api::Result<Plan> {
        let applied = if patch::is_apply(&self.ctx.headers) {
            let applied = patch::ApplyRequest::read(self.ctx, &self.bytes)?;
            let scale = api::GroupVersionKind::new("autoscaling", "v1", "Scale");
            Some(applied.apply_to_scale(self.ctx, &scale, current, &self.paths.replicas)?)
        } else {
            None
        };
        let mut wanted = match &applied {
            Some(new) => Object::try_from(to_scale(new, self.paths))?,
            None => self.requested_scale(current).await?,
        };
        update::check_uid_precondition(&self.scope, &wanted, current)?;
        let version = wanted.resource_version();
        if !version.is_empty() && version != current.resource_version() {
            return Err(Status::modified(&self.scope.resource.group_resource(), current.name()));
        }
        ensure_namespace(&self.scope, &mut wanted)?;
        canonicalize(&mut wanted);
        // Admission checks the Scale, not the scaled object. The update of that object is an internal write.
        let (name, before) = (current.name(), Object::try_from(to_scale(current, self.paths))?);
        self.scope.admit_mutating(Operation::Update, name, Some(&mut wanted), Some(&before)).await?;
        let replicas = wanted.i64_at("spec.replicas").unwrap_or(0);
        if replicas < 0 && !self.scope.resource.custom {
            let path = Path::new("spec").child("replicas");
            let error = FieldError::invalid(&path, replicas, "must be greater than or equal to 0");
            return Err(Status::invalid(
                &GroupKind::new("autoscaling", "Scale"),
                current.name(),
                vec![error],
            ));
        }
        let tracked = applied.is_some();
        let mut new = applied.unwrap_or_else(|| current.clone());
        new.set(&self.paths.replicas, replicas);
        let mut after = Object::try_from(to_scale(&new, self.paths))?;
        self.scope.admit_validating(Operation::Update, name, Some(&mut after), Some(&before)).await?;
        if !tracked {
            let version = self.ctx.resource.group_version();
            managed::update_scale(
                current,
                &mut new,
                &managed_fields::writer(&self.scope, &version),
                &self.paths.replicas,
            );
        }
        let scope = Scope { user: None, manager: None, subresource: "", ..self.scope };
        update::replace(&scope, new, current).await
    }
}
