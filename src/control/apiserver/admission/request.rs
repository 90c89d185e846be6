//! Builds the `AdmissionReview` request for webhooks and policies, and matches it against them.

use super::{
    matching::{Action, Inputs, Matcher},
    review::{Operation, Review},
};
use crate::{
    attributes::Attributes,
    authz::{Authorizer, not_ready},
    conversion::version::converted,
    registry::Reads,
    user::{UserInfo, account_groups, account_user},
};
use api::{
    Catalog, GroupVersionKind, Object, Resource, Schema,
    cel::authorization::{self, Authority, Check, Decision},
};
use serde_json::{Value, json};
use std::{fmt, iter::once, sync::Arc};
use tokio::runtime::Handle;

/// The `options` of the request. A patch has those of the create or update that it results in.
fn options(review: &Review<'_>) -> Value {
    let client = review.scope.options;
    let of_query = || {
        let given = |name: &str| Some((name.to_owned(), client.query?.get(name)?.into()));
        ["fieldManager", "fieldValidation"].into_iter().filter_map(given).collect()
    };
    let (kind, fields) = match review.operation {
        Operation::Create => ("CreateOptions", of_query()),
        Operation::Update => ("UpdateOptions", of_query()),
        Operation::Delete => ("DeleteOptions", client.deletion.cloned().unwrap_or_default()),
        Operation::Connect => return Value::Null,
    };
    let mut options = Value::Object(fields);
    options["kind"] = kind.into();
    options["apiVersion"] = "meta.k8s.io/v1".into();
    if review.scope.dry_run {
        options["dryRun"] = json!(["All"]);
    }
    options
}

fn user_info(user: &UserInfo) -> Value {
    let mut info = json!({"username": user.name, "groups": user.groups});
    if !user.uid.is_empty() {
        info["uid"] = user.uid.as_str().into();
    }
    if !user.extra.is_empty() {
        info["extra"] = json!(user.extra);
    }
    info
}

/// Kind of the objects of a write: that of the subresource, if it has one of its own.
fn kind(r: &Resource, subresource: &str) -> GroupVersionKind {
    let own = r.subresource(subresource).map(|sub| sub.gvk.clone());
    own.filter(|gvk| gvk.kind != r.kind).unwrap_or_else(|| r.gvk())
}

/// Whether the write's objects have the resource's own kind, rather than a subresource's (Scale,
/// PodExecOptions).
pub(super) fn has_resource_kind(review: &Review<'_>) -> bool {
    kind(review.scope.resource, review.scope.subresource) == review.scope.resource.gvk()
}

/// Converts an object of the write to another version.
pub(super) async fn convert(
    review: &Review<'_>,
    object: Object,
    from: &Resource,
    to: &Resource,
) -> api::Result<Object> {
    if has_resource_kind(review) {
        converted(review.scope.server, object, from, to).await
    } else {
        Ok(object)
    }
}

/// The `AdmissionReview` request, with an empty `uid`, and with the objects converted to the version `sent`.
pub(super) async fn of(review: &Review<'_>, sent: &Resource) -> api::Result<Value> {
    let of = |r: &Resource| {
        let kind = kind(r, review.scope.subresource);
        let kind = json!({"group": kind.group, "version": kind.version, "kind": kind.kind});
        (kind, json!({"group": r.group, "version": r.version, "resource": r.plural}))
    };
    let show = async |object: Option<&Object>| match object {
        Some(object) => {
            convert(review, object.clone(), review.scope.resource, sent).await.map(Object::into_value)
        }
        None => Ok(Value::Null),
    };
    let ((kind, resource), (asked_kind, asked_resource)) = (of(sent), of(review.scope.requested));
    let mut request = json!({
        "uid": "",
        "kind": kind,
        "resource": resource,
        "requestKind": asked_kind,
        "requestResource": asked_resource,
        "operation": review.operation.name(),
        "userInfo": user_info(review.user),
        "object": show(review.object.as_deref()).await?,
        "oldObject": show(review.old).await?,
        "dryRun": review.scope.dry_run,
        "options": options(review),
    });
    let scope = review.scope;
    let texts = [
        ("name", if scope.options.is_collection { "" } else { review.object_name() }),
        ("namespace", if review.is_any("", "namespaces") { review.name } else { scope.namespace }),
        ("subResource", scope.subresource),
        ("requestSubResource", scope.subresource),
    ];
    for (field, text) in texts.into_iter().filter(|(_, text)| !text.is_empty()) {
        request[field] = text.into();
    }
    Ok(request)
}

/// Backs the CEL variable `authorizer` for the requesting user. Its checks block, so use it only on blocking
/// threads.
struct Requester {
    authorizer: Arc<Authorizer>,
    user: UserInfo,
    runtime: Handle,
}

impl Requester {
    /// Captures the current Tokio runtime, on which the checks will run.
    fn new(authorizer: &Arc<Authorizer>, user: &UserInfo) -> Self {
        Self { authorizer: authorizer.clone(), user: user.clone(), runtime: Handle::current() }
    }
}

impl fmt::Debug for Requester {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Requester").field("user", &self.user.name).finish_non_exhaustive()
    }
}

impl Authority for Requester {
    fn decide(&self, check: &Check) -> Decision {
        let account = check.account.as_ref().map(|(namespace, name)| {
            UserInfo::authenticated(account_user(namespace, name), account_groups(namespace))
        });
        let attrs = Attributes {
            is_resource: check.path.is_none(),
            path: check.path.as_deref().unwrap_or_default(),
            subresource: &check.subresource,
            namespace: &check.namespace,
            name: &check.name,
            field_selector: &check.field_selector,
            label_selector: &check.label_selector,
            ..Attributes::resource(&check.verb, &check.group, &check.resource)
        };
        let decided = self.authorizer.decide(account.as_ref().unwrap_or(&self.user), &attrs);
        let verdict = self.runtime.block_on(decided);
        Decision { allowed: verdict.is_allowed(), reason: verdict.reason, error: verdict.error }
    }
}

/// The CEL variables for a request built by [`of`].
pub(super) fn inputs(review: &Review<'_>, request: Value) -> api::Result<Inputs> {
    let authorizer = Authorizer::of(review.scope.server).ok_or_else(not_ready)?;
    let authority: Arc<dyn Authority> = Arc::new(Requester::new(authorizer, review.user));
    let text = |field: &str| request.get(field).and_then(Value::as_str).unwrap_or_default().to_owned();
    let check = Check {
        group: review.scope.requested.group.clone(),
        resource: review.scope.requested.plural.clone(),
        subresource: review.scope.subresource.to_owned(),
        namespace: text("namespace"),
        name: text("name"),
        ..Check::default()
    };
    Ok(Inputs::new(request, authorization::variables(&authority, check)))
}

/// All versions of a resource, starting with the requested one.
fn versions<'a>(catalog: &'a Catalog, requested: &'a Resource) -> impl Iterator<Item = &'a Resource> {
    let others = catalog.named(&requested.plural).map(AsRef::as_ref);
    let others =
        others.filter(move |r: &&Resource| r.storage == requested.storage && r.gvk() != requested.gvk());
    once(requested).chain(others)
}

/// Matches a write against the `matcher` of a webhook or policy. Returns the API version in which to send it
/// the objects, or `None` if the write does not match.
pub(super) async fn matches<'r>(
    review: &Review<'r>,
    matcher: &Matcher,
    catalog: &'r Catalog,
) -> api::Result<Option<&'r Resource>> {
    let operation = review.operation.name();
    let action = Action { operation, subresource: review.scope.subresource, name: review.object_name() };
    let Some(sent) = matcher.matching_version(action, || versions(catalog, review.scope.requested)) else {
        return Ok(None);
    };
    // The options of a CONNECT have no labels, so only the empty selector matches them.
    let labelled = review.object.as_deref().filter(|_| review.operation != Operation::Connect);
    let selected =
        matcher.selects_object([labelled, review.old]) && selects_namespace(review, matcher).await?;
    Ok(selected.then_some(sent))
}

/// Whether the namespaceSelector matches. It matches all objects without a namespace.
async fn selects_namespace(review: &Review<'_>, matcher: &Matcher) -> api::Result<bool> {
    // Objects can outlive their namespace, so it is read only if its labels matter.
    if matcher.namespaces.is_everything() {
        return Ok(true);
    }
    let matches = |namespace: &Object| matcher.namespaces.matches(namespace.labels());
    if review.is_any("", "namespaces") {
        let new = review.object.as_deref().filter(|_| review.scope.subresource.is_empty());
        return Ok(new.or(review.old).is_none_or(matches));
    }
    Ok(namespace_object(review).await?.as_deref().is_none_or(matches))
}

/// The namespace object of a write.
pub(super) async fn namespace_object(review: &Review<'_>) -> api::Result<Option<Arc<Object>>> {
    if review.scope.namespace.is_empty() || review.is_any("", "namespaces") {
        return Ok(None);
    }
    let namespaces = review.scope.server.resource("", "namespaces");
    match review.scope.server.cached_get(&namespaces, "", review.scope.namespace) {
        Some(namespace) => Ok(Some(namespace)),
        // The cache may not have a new namespace yet.
        None => review
            .scope
            .server
            .get(&namespaces, "", review.scope.namespace)
            .await
            .map(|found| Some(Arc::new(found))),
    }
}

/// The schema of the objects of a write in the version `sent`.
pub(super) fn schema(review: &Review<'_>, sent: &Resource, object: &Object) -> Option<Arc<Schema>> {
    if has_resource_kind(review) {
        return sent.schema.clone();
    }
    let gvk = GroupVersionKind::from_api_version(object.api_version(), object.kind());
    Schema::builtin(&gvk.group, &gvk.version, &gvk.kind)
}
