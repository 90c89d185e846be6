//! The `delete` verb: immediate, graceful, or deferred until the last finalizer is removed.

use super::{
    context::Context,
    encode, options,
    target::{Change, Outcome, Plan},
};
use crate::{
    admission::{Operation, scope::Scope},
    protocol::body,
    server::{Preconditions, Server},
    side_effects,
};
use api::{
    Object, Schema,
    catalog::Resource,
    meta::{
        field::{FieldError, Path},
        status::Status,
        time,
    },
};
use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use serde_json::{Map, Value};

const GRACE: &str = "gracePeriodSeconds";
const POLICY: &str = "propagationPolicy";
const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

/// The DeleteOptions of a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Options {
    pub(crate) grace: Option<i64>,
    pub(crate) preconditions: Preconditions,
    /// Orphan, Background or Foreground.
    pub(crate) policy: Option<String>,
    /// Set by `orphanDependents: false`. Clients that use this old field expect 202 while the deletion is
    /// pending.
    pub(crate) cascade: bool,
    pub(crate) dry_run: bool,
    /// The fields as the client sent them, for admission.
    sent: Map<String, Value>,
}

impl Options {
    /// Reads the options from the body and the query. The body takes precedence.
    pub(crate) fn read(ctx: &Context, bytes: &Bytes) -> api::Result<Self> {
        let mut body = if bytes.is_empty() { Object::default() } else { body::parse(&ctx.headers, bytes)?.0 };
        if !matches!(body.kind(), "" | "DeleteOptions") {
            return Err(Status::bad_request(format!(
                "expected DeleteOptions in the body, got {}",
                body.kind()
            )));
        }
        if !bytes.is_empty() {
            ctx.info.audit.object(&body);
        }
        let query = &ctx.info.query;
        let lacks = |body: &Object, field: &str| body.get(field).is_none_or(Value::is_null);
        if lacks(&body, "orphanDependents") && body.str_at(POLICY).is_empty() {
            body.set(
                "orphanDependents",
                query.get("orphanDependents").map(|_| query.flag("orphanDependents")),
            );
            body.set(POLICY, query.get(POLICY));
        }
        if let Some(grace) = options::number(query, GRACE)?.filter(|_| lacks(&body, GRACE)) {
            body.set(GRACE, grace);
        }
        // For a collection, `resourceVersion` is an option of the list.
        if bytes.is_empty() && ctx.info.verb == "delete" {
            for field in ["uid", "resourceVersion"] {
                query
                    .get(field)
                    .into_iter()
                    .for_each(|value| body.set(&format!("preconditions.{field}"), value));
            }
        }
        let mut options = Options::of(&body)?;
        options.dry_run |= ctx.dry_run;
        Ok(options)
    }

    /// Reads the options from a DeleteOptions object.
    pub(crate) fn of(body: &Object) -> api::Result<Self> {
        if let Some(schema) = Schema::builtin("", "v1", "DeleteOptions") {
            schema.decode(&body.clone().into_value())?;
        }
        let text = |path: &str| Some(body.str_at(path).to_string()).filter(|s| !s.is_empty());
        // An empty precondition is still a precondition, which no object meets.
        let precondition = |field: &str| {
            body.get(&format!("preconditions.{field}")).and_then(Value::as_str).map(str::to_string)
        };
        let orphans = body.get("orphanDependents").and_then(Value::as_bool);
        let dry: Vec<String> =
            body.list_at("dryRun").iter().filter_map(Value::as_str).map(str::to_string).collect();
        if orphans.is_some() && text("propagationPolicy").is_some() {
            let why = "orphanDependents and deletionPropagation cannot be both set";
            let path = Path::new("propagationPolicy");
            let error = FieldError::invalid(&path, body.str_at("propagationPolicy"), why);
            options::reject_if_any("DeleteOptions", vec![error])?;
        }
        let old_style = orphans.map(|orphan| if orphan { "Orphan" } else { "Background" }.to_string());
        let given = |field: &str| Some((field.to_owned(), body.get(field).filter(|v| !v.is_null())?.clone()));
        let options = Options {
            sent: ["orphanDependents", "preconditions", POLICY].into_iter().filter_map(given).collect(),
            grace: body.i64_at(GRACE),
            preconditions: Preconditions {
                uid: precondition("uid"),
                resource_version: precondition("resourceVersion"),
            },
            policy: text("propagationPolicy").or(old_style),
            cascade: orphans == Some(false),
            dry_run: options::dry_run("DeleteOptions", &dry)?,
        };
        options.check().map(|()| options)
    }

    /// The options that admission sees. `granted` is the grace period that the kind gives to a new deletion.
    fn reviewed(&self, granted: Option<i64>) -> Map<String, Value> {
        let grace = granted.or(self.grace).map(|seconds| if seconds < 0 { 1 } else { seconds });
        self.sent.clone().into_iter().chain(grace.map(|seconds| (GRACE.to_owned(), seconds.into()))).collect()
    }

    fn check(&self) -> api::Result<()> {
        const POLICIES: [&str; 3] = ["Foreground", "Background", "Orphan"];
        let Some(policy) = self.policy.as_deref().filter(|p| !POLICIES.contains(p)) else { return Ok(()) };
        let supported = [&POLICIES[..], &["nil"]].concat();
        let error = FieldError::not_supported(&Path::new("propagationPolicy"), policy, &supported);
        options::reject_if_any("DeleteOptions", vec![error])
    }
}

pub(super) async fn delete(ctx: &Context, bytes: Bytes) -> api::Result<Response> {
    let options = Options::read(ctx, &bytes)?;
    let name = ctx.info.name.as_str();
    let scope = Scope { dry_run: options.dry_run, ..ctx.scope() };
    if options.policy.is_none()
        && let Some(text) = strategy::default_propagation_warning(&ctx.stored)
    {
        ctx.warn(text.into());
    }
    match remove(&scope, name, &options).await? {
        Outcome::Deleted(object) if !strategy::returns_deleted_object(&ctx.stored) => {
            Ok(encode::success(ctx, object.name(), object.uid()))
        }
        Outcome::Deleted(object) => encode::object(ctx, StatusCode::OK, object),
        outcome => {
            let code = if options.cascade { StatusCode::ACCEPTED } else { StatusCode::OK };
            encode::object(ctx, code, outcome.object())
        }
    }
}

/// Deletes one object.
pub(crate) async fn remove(scope: &Scope<'_>, name: &str, options: &Options) -> api::Result<Outcome> {
    scope.target(name).guaranteed_update(&Delete { scope: *scope, options, immediate: false }).await
}

/// Deletes as the server itself.
pub(crate) async fn as_server(
    server: &Server,
    r: &Resource,
    namespace: &str,
    name: &str,
    preconditions: Preconditions,
) -> api::Result<()> {
    let scope = Scope::server(server, r, namespace);
    let options = Options { preconditions, ..Options::default() };
    scope
        .target(name)
        .guaranteed_update(&Delete { scope, options: &options, immediate: true })
        .await
        .map(drop)
}

struct Delete<'a> {
    scope: Scope<'a>,
    options: &'a Options,
    /// Whether to skip the kind's grace period.
    immediate: bool,
}

impl Delete<'_> {
    async fn admit(&self, current: &Object, granted: Option<i64>) -> api::Result<()> {
        let reviewed = self.options.reviewed(granted);
        let mut scope = self.scope;
        scope.options.deletion = Some(&reviewed);
        scope.admit_mutating(Operation::Delete, current.name(), None, Some(current)).await?;
        scope.admit_validating(Operation::Delete, current.name(), None, Some(current)).await
    }
}

impl Change for Delete<'_> {
    const REMOVES: bool = true;

    async fn plan(&self, current: &Object) -> api::Result<Plan> {
        let (scope, r) = (&self.scope, self.scope.resource);
        strategy::check_deletion(r, current.name())?;
        self.options.preconditions.check(r, current)?;
        let grace = if self.immediate {
            None
        } else {
            strategy::of(r).graceful_deletion(current, self.options.grace)
        };
        let by_default =
            !self.immediate && strategy::orphans_by_default(r) && current.deletion_timestamp().is_none();
        let policy = match self.options.policy.as_deref() {
            _ if !strategy::is_garbage_collected(r) => None,
            None if by_default && !current.finalizers().any(|f| [ORPHAN, FOREGROUND].contains(&f)) => {
                Some("Orphan")
            }
            policy => policy,
        };
        let step = decide(r, current, self.options.grace, policy, grace, time::now());
        // A request that leaves a running grace period as it is deletes nothing.
        if !matches!(step, Step::Keep) || current.deletion_grace_period_seconds().unwrap_or(0) <= 0 {
            self.admit(current, grace.filter(|_| current.deletion_timestamp().is_none())).await?;
        }
        match step {
            Step::Keep => Ok(Plan::Keep),
            Step::Delete(last) => {
                let extra = side_effects::of_delete(scope, current).await?;
                Ok(Plan::Delete(last, extra))
            }
            Step::Put(object) => Ok(Plan::Put(object, crate::store::Extra::default())),
        }
    }
}

enum Step {
    Keep,
    Delete(Box<Object>),
    Put(Box<Object>),
}

/// Decides what a deletion does to an object now. `requested` is the client's grace period. `grace` is the
/// grace period in seconds according to the strategy, or `None` for kinds without graceful deletion.
fn decide(
    r: &Resource,
    current: &Object,
    requested: Option<i64>,
    policy: Option<&str>,
    grace: Option<i64>,
    now: jiff::Timestamp,
) -> Step {
    let mut object = current.clone();
    let (is_graceful, grace) = (grace.is_some(), grace.unwrap_or(0).max(0));
    if let Some(begun) = current.deletion_timestamp() {
        let granted = current.deletion_grace_period_seconds().unwrap_or(0);
        let shorter = requested.is_some() && grace < granted;
        if granted > 0 && !shorter {
            return Step::Keep;
        }
        if shorter && grace > 0 {
            let earlier_by = time::seconds(granted) - time::seconds(grace);
            let end = time::parse(begun).and_then(|end| end.checked_sub(earlier_by).ok()).unwrap_or(now);
            // A stored end may not be clamped.
            let end = end.min(time::after(now, grace));
            // A period that is already over leaves the kubelet one second.
            let (end, grace) = if end < now { (now, 1) } else { (end, grace) };
            mark_deleting(&mut object, end, grace);
            return Step::Put(Box::new(object));
        }
    } else if grace > 0 {
        mark_deleting(&mut object, time::after(now, grace), grace);
        set_finalizers(&mut object, policy);
        return Step::Put(Box::new(object));
    }
    set_finalizers(&mut object, policy);
    let strategy = strategy::of(r);
    let is_over = object.finalizers().next().is_none() && !strategy.has_spec_finalizers(&object);
    if is_over && !is_graceful {
        return Step::Delete(Box::new(current.clone()));
    }
    let begun = current.deletion_timestamp().and_then(time::parse).filter(|at| *at < now);
    let begun = begun.unwrap_or(now);
    if strategy.records_grace_period() {
        mark_deleting(&mut object, begun, 0);
    } else {
        object.set_meta("deletionTimestamp", time::format(begun));
    }
    strategy.mark_terminating(&mut object, current);
    match is_over {
        true => Step::Delete(Box::new(object)),
        false if object == *current => Step::Keep,
        false => Step::Put(Box::new(object)),
    }
}

fn mark_deleting(object: &mut Object, end: jiff::Timestamp, grace: i64) {
    if object.deletion_timestamp().is_none() && object.generation() > 0 {
        let next = object.generation().saturating_add(1);
        object.set_meta("generation", next);
    }
    object.set_meta("deletionTimestamp", time::format(end));
    object.set_meta("deletionGracePeriodSeconds", grace);
}

fn set_finalizers(object: &mut Object, policy: Option<&str>) {
    let wanted = match policy {
        Some("Orphan") => Some(ORPHAN),
        Some("Foreground") => Some(FOREGROUND),
        Some(_) => None,
        // Without a policy, the existing finalizers stay.
        None => return,
    };
    let mut list: Vec<String> =
        object.finalizers().filter(|f| ![ORPHAN, FOREGROUND].contains(f)).map(str::to_string).collect();
    list.extend(wanted.map(str::to_string));
    // Finalizers that stay the same keep their order.
    if list.len() == object.finalizers().count()
        && wanted.is_none_or(|own| object.finalizers().any(|f| f == own))
    {
        return;
    }
    if list.is_empty() {
        drop(object.metadata_mut().remove("finalizers"))
    } else {
        object.set_meta("finalizers", list)
    }
}
