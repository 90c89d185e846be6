//! The `patch` verb: JSON, merge and strategic merge patches, and server-side apply. After a conflict, the
//! patch is reapplied to the new state. An apply creates the object if it does not exist.

use super::{
    context::Context,
    create::{self, ensure_namespace},
    decode::{self, TYPE_FIELDS},
    encode, managed_fields, options,
    target::{Change, Plan},
    update,
};
use crate::{
    admission::scope::Scope,
    conversion,
    protocol::body::{self, Duplicates},
};
use api::{
    GroupVersionKind, Object,
    catalog::GroupKind,
    codec::strict,
    meta::{
        field::{FieldError, Path},
        status::{Reason, Status},
    },
    patch::{json::Patching, managed},
};
use axum::response::Response;
use bytes::Bytes;
use http::HeaderMap;
use serde_json::Value;

/// Maximum bytes of a patch that an error quotes.
const MAX_QUOTED_BYTES: usize = 1024;
/// One operation may move all items of a list.
const OPERATIONS_PER_SLICE: usize = 100;
const JSON: &str = "application/json-patch+json";
const MERGE: &str = "application/merge-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
/// Server-side apply: the body is the manager's applied configuration, not a patch.
const APPLY: &str = "application/apply-patch+yaml";

pub(super) async fn patch(ctx: &Context, bytes: Bytes) -> api::Result<Response> {
    if is_apply(&ctx.headers) {
        return apply(ctx, bytes).await;
    }
    if ctx.info.query.get("force").is_some() {
        let error = FieldError::forbidden(&Path::new("force"), "may not be specified for non-apply patch");
        options::reject_if_any("PatchOptions", vec![error])?;
    }
    let patch = Patch::read(ctx, &bytes)?;
    let name = ctx.info.name.as_str();
    let outcome = ctx.scope().target(name).guaranteed_update(&patch).await?;
    encode::updated(ctx, outcome)
}

/// Whether the request is a server-side apply.
pub(crate) fn is_apply(headers: &HeaderMap) -> bool {
    body::content_type(headers) == APPLY
}

/// A request's patch.
pub(crate) struct Patch<'a> {
    ctx: &'a Context,
    kind: &'static str,
    patch: Value,
    duplicates: Duplicates,
}

impl<'a> Patch<'a> {
    /// Parses the patch of a request.
    pub(crate) fn read(ctx: &'a Context, bytes: &Bytes) -> api::Result<Self> {
        let accepted: &[&'static str] =
            if ctx.resource.custom { &[JSON, MERGE, APPLY] } else { &[JSON, MERGE, STRATEGIC, APPLY] };
        let content = body::content_type(&ctx.headers);
        let kind = accepted.iter().find(|k| **k == content);
        let kind = kind.ok_or_else(|| Status::unsupported_media_type(accepted))?;
        let (patch, mut duplicates) = strict::from_slice(bytes)
            .map_err(|e| Status::bad_request(format!("error decoding patch: {e}")))?;
        if *kind == JSON {
            duplicates.iter_mut().for_each(|text| text.insert_str(0, "json patch "));
        }
        ctx.info.audit.patch(&patch);
        Ok(Self { ctx, kind, patch, duplicates: Duplicates::Patch(duplicates) })
    }

    async fn patched(&self, current: Value) -> api::Result<Value> {
        match self.kind {
            JSON => json_patched(current, &self.patch).await,
            STRATEGIC => api::patch::strategic(current, &self.patch, decode::schema(self.ctx).as_deref()),
            _ => api::patch::merge(current, &self.patch),
        }
    }

    /// Whether a new `kind` or `apiVersion` has no effect, instead of being refused. Ansible relies on this:
    /// its patch of a Scale has the kind of the scaled object.
    fn ignores_type(&self) -> bool {
        self.kind == STRATEGIC || (self.ctx.resource.custom && self.ctx.info.subresource == "status")
    }

    /// Whether the patch is one of a status and cannot concern the spec, which was checked when it was stored.
    fn leaves_spec(&self) -> bool {
        let is_known = |name: &String| name == "status" || name == "metadata";
        self.ctx.scope().is_status_alone()
            && self.patch.as_object().is_some_and(|all| all.keys().all(is_known))
    }

    /// Applies the patch and checks that the result is still the object that the request names.
    pub(crate) async fn apply(&self, current: Value) -> api::Result<Object> {
        let ctx = self.ctx;
        let kept = self.ignores_type().then(|| TYPE_FIELDS.map(|field| (field, current[field].clone())));
        let mut after = Object::try_from(self.patched(current).await?)?;
        for (field, value) in kept.into_iter().flatten() {
            if after.get(field).is_some_and(Value::is_string) {
                after.set(field, value);
            }
        }
        let after =
            decode::check(ctx, after, &self.duplicates).map_err(|status| self.invalid_result(status))?;
        update::check_name(&after, &ctx.info.name, &ctx.namespace)?;
        Ok(after)
    }

    /// Reports a result that is not a valid object of this kind as an error in the patch.
    fn invalid_result(&self, status: Status) -> Status {
        if status.reason() == Reason::Invalid {
            return status;
        }
        let mut shown = self.patch.to_string();
        if shown.len() > MAX_QUOTED_BYTES {
            shown.truncate(shown.floor_char_boundary(MAX_QUOTED_BYTES));
            shown.push_str(" ...");
        }
        // Keep only the reason: the client knows which kind it patched.
        let why = status.decode_error().unwrap_or(status.message());
        let error = FieldError::invalid(&Path::new("patch"), shown, why);
        Status::invalid(&GroupKind::default(), "", vec![error])
    }
}

/// Applies a JSON patch in slices. Between them, a request ends if its client has left or its time is over.
async fn json_patched(current: Value, patch: &Value) -> api::Result<Value> {
    let mut patching = Patching::new(current, patch)?;
    while patching.advance(OPERATIONS_PER_SLICE)? {
        tokio::task::yield_now().await;
    }
    patching.finish()
}

impl Change for Patch<'_> {
    async fn plan(&self, current: &Object) -> api::Result<Plan> {
        let ctx = self.ctx;
        let mut before = ctx.to_requested_version(current.clone())?;
        let spec = if self.leaves_spec() { before.0.remove("spec") } else { None };
        let mut after = self.apply(before.into_value()).await?;
        after.0.extend(spec.map(|spec| ("spec".into(), spec)));
        let mut new = ctx.to_storage_version(after)?;
        let scope = ctx.scope();
        ensure_namespace(&scope, &mut new)?;
        update::replace(&scope, new, current).await
    }
}

/// Maximum attempts to update or create while other clients delete and create the object.
const MAX_ATTEMPTS: usize = 8;

/// The request of a server-side apply.
pub(crate) struct ApplyRequest {
    config: Object,
    force: bool,
}

impl ApplyRequest {
    /// Parses the applied configuration of a request.
    pub(crate) fn read(ctx: &Context, bytes: &Bytes) -> api::Result<Self> {
        let query = &ctx.info.query;
        if query.get("fieldManager").is_none() {
            let error = FieldError::required(&Path::new("fieldManager"), "is required for apply patch");
            options::reject_if_any("PatchOptions", vec![error])?;
        }
        let (config, duplicates) = body::apply_configuration(bytes)?;
        ctx.info.audit.object(&config);
        match query.get("fieldValidation") {
            Some("Ignore") => {}
            Some("Strict") if !duplicates.texts().is_empty() => {
                let why = duplicates.strict_errors().concat();
                let text = format!("error strict decoding YAML: error converting YAML to JSON: {why}");
                return Err(Status::bad_request(text));
            }
            _ => duplicates.texts().iter().for_each(|text| ctx.warn(text.clone())),
        }
        Ok(Self { config, force: query.flag("force") })
    }

    /// Merges the configuration into the current object (`None`: there is none), in the version of the request.
    fn apply_to(&self, ctx: &Context, current: Option<&Object>) -> api::Result<Object> {
        self.check_kind(&ctx.resource.gvk())?;
        self.merge(ctx, current, &self.config)
    }

    /// Applies to the `scale` subresource, whose kind is `scale`: merges the replicas into the scaled object.
    pub(crate) fn apply_to_scale(
        &self,
        ctx: &Context,
        scale: &GroupVersionKind,
        current: &Object,
        replicas: &str,
    ) -> api::Result<Object> {
        self.check_kind(scale)?;
        let mut config = Object::new(&ctx.resource.group_version(), &ctx.resource.kind);
        config.set_name(self.config.name());
        if let Some(expected_type) = self.config.get("spec.replicas") {
            config.set(replicas, expected_type.clone());
        }
        update::check_name(&config, current.name(), &ctx.namespace)?;
        let merged = self.merge(ctx, Some(&*ctx.in_requested_version(current)?), &config)?;
        ctx.to_storage_version(merged)
    }

    fn check_kind(&self, expected: &GroupVersionKind) -> api::Result<()> {
        let given = (self.config.api_version(), self.config.kind());
        if given == (expected.api_version().as_str(), expected.kind.as_str()) {
            Ok(())
        } else {
            Err(Status::bad_request(format!("invalid object type: {}", managed::type_of(&self.config))))
        }
    }

    /// Takes ownership of the changed fields from managers that wrote in other API versions, or fails with a
    /// conflict. This extra step is needed with a conversion webhook, because a field may have a different
    /// name in each version.
    async fn apply_in_other_versions(
        &self,
        ctx: &Context,
        current: &Object,
        merged: &mut Object,
    ) -> api::Result<()> {
        let r = &ctx.resource;
        if r.webhook().is_none() || managed::is_equal_ignoring(current, merged, &["managedFields"]) {
            return Ok(());
        }
        let own = r.group_version();
        for version in managed::other_versions(merged, &own) {
            // Ownership in a version that the CRD no longer has is left unchanged.
            let Some((version, schema)) = r.sibling(&version) else { continue };
            let pair = vec![current.clone(), merged.clone()];
            let pair = conversion::objects(&ctx.server, r, version, pair).await?;
            let [before, after] = &pair[..] else { continue };
            let writer = managed_fields::writer(&ctx.scope(), &own);
            managed::apply_in_other_version(Some(schema), (before, after), merged, &writer, self.force)?;
        }
        Ok(())
    }

    fn merge(&self, ctx: &Context, current: Option<&Object>, config: &Object) -> api::Result<Object> {
        let version = ctx.resource.group_version();
        let writer = managed_fields::writer(&ctx.scope(), &version);
        managed::apply(ctx.resource.schema.as_deref(), current, config, &writer, self.force)
    }
}

async fn apply(ctx: &Context, bytes: Bytes) -> api::Result<Response> {
    let applied = ApplyRequest::read(ctx, &bytes)?;
    let (name, change) = (ctx.info.name.as_str(), Apply { ctx, applied: &applied });
    let mut attempt = 0;
    loop {
        attempt += 1;
        match ctx.scope().target(name).guaranteed_update(&change).await {
            Ok(outcome) => return encode::updated(ctx, outcome),
            Err(status)
                if !update::is_absent(&ctx.scope(), name, &status) || !ctx.info.subresource.is_empty() =>
            {
                return Err(status);
            }
            Err(_) => {}
        }
        match new(ctx, &applied).await {
            Err(status) if status.reason() == Reason::AlreadyExists && attempt < MAX_ATTEMPTS => {}
            answer => return answer,
        }
    }
}

/// Creates the object, if the user may create it.
async fn new(ctx: &Context, applied: &ApplyRequest) -> api::Result<Response> {
    let object = decode_merged(ctx, applied.apply_to(ctx, None)?)?;
    update::check_name(&object, &ctx.info.name, &ctx.namespace)?;
    update::authorize_create(ctx, &object).await?;
    create::create_and_respond(ctx, &Scope { manager: None, ..ctx.scope() }, object).await
}

/// Checks a merged object and converts it to the storage version.
fn decode_merged(ctx: &Context, object: Object) -> api::Result<Object> {
    ctx.to_storage_version(decode::check(ctx, object, &Duplicates::None)?)
}

struct Apply<'a> {
    ctx: &'a Context,
    applied: &'a ApplyRequest,
}

impl Change for Apply<'_> {
    async fn plan(&self, current: &Object) -> api::Result<Plan> {
        let ctx = self.ctx;
        let live = ctx.in_requested_version(current)?;
        let mut merged = self.applied.apply_to(ctx, Some(&*live))?;
        self.applied.apply_in_other_versions(ctx, &live, &mut merged).await?;
        let mut new = decode_merged(ctx, merged)?;
        update::check_name(&new, current.name(), &ctx.namespace)?;
        let scope = Scope { manager: None, ..ctx.scope() };
        ensure_namespace(&scope, &mut new)?;
        update::replace(&scope, new, current).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use serde_json::json;

    #[tokio::test]
    async fn a_long_json_patch_can_be_given_up() {
        let inserts = |count| json!(vec![json!({"op": "add", "path": "/0", "value": 1}); count]);
        let (short, long) = (inserts(OPERATIONS_PER_SLICE), inserts(OPERATIONS_PER_SLICE * 2 + 1));
        assert!(json_patched(json!([]), &short).now_or_never().is_some());
        assert!(json_patched(json!([]), &long).now_or_never().is_none());
        assert_eq!(
            json_patched(json!([]), &long).await.unwrap(),
            json!(vec![1; OPERATIONS_PER_SLICE * 2 + 1])
        );
    }
}
