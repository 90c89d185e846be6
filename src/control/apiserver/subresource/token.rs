//! `serviceaccounts/NAME/token`: issues a service account token, optionally bound to a Pod, Secret or Node.
//! `authn` verifies tokens.

use super::call::{Row, answers, canonicalize, row};
use crate::{
    admission::{Operation, scope::Scope},
    authn::{
        Authenticator,
        keys::{Claims, PrivateClaims, Ref},
    },
    protocol::respond,
    registry::Reads,
    server::Server,
    user::account_user,
    verbs::{Context, create::ensure_namespace, decode, managed_fields},
};
use api::{
    Object,
    catalog::GroupKind,
    meta::{
        field::{FieldError, Path},
        status::Status,
    },
    patch::managed,
};
use axum::response::Response;
use bytes::Bytes;
use http::StatusCode;
use jiff::Timestamp;
use serde_json::{Value, json};

/// The token handler, for the table of subresources.
pub(crate) const ROWS: &[Row] = &[row("", "serviceaccounts", "token", answers!(run))];

/// Default token lifetime in seconds.
const DEFAULT_SECONDS: i64 = 3600;
/// Minimum token lifetime in seconds.
const MIN_SECONDS: i64 = 600;
/// Maximum token lifetime in seconds.
const MAX_SECONDS: i64 = 1 << 32;
/// The lifetime in seconds that identifies the token projected into every pod
/// (`admission/service_account.rs`).
const POD_SECONDS: i64 = 3607;
/// The extended lifetime of such a token, for programs that read it only once.
const EXTENDED_SECONDS: i64 = 365 * 24 * 3600;

async fn run(ctx: &Context, body: Bytes) -> api::Result<Response> {
    let (server, scope, name) = (&*ctx.server, ctx.scope(), ctx.info.name.as_str());
    let mut wanted = decode::object(ctx, &body)?;
    if wanted.remove("spec.attestations").is_some() {
        ctx.warn("spec.attestations: dropped, because tokens with attestations are not supported".into());
    }
    prepare_request(&scope, &mut wanted)?;
    scope.admit_mutating(Operation::Create, name, Some(&mut wanted), None).await?;
    let account = server.get(&server.resource("", "serviceaccounts"), &ctx.namespace, name).await?;
    let (seconds, audiences) = (duration(server, &wanted)?, audiences(server, &wanted));
    wanted.set_name(account.name());
    wanted.set_meta("uid", account.uid());
    wanted.set_meta("creationTimestamp", api::meta::time::now_text());
    wanted.set("spec.audiences", audiences.clone());
    scope.admit_validating(Operation::Create, name, Some(&mut wanted), None).await?;
    let bound = bind(server, &account, &wanted).await?;
    let claims = claims(server, &account, bound, audiences, seconds);
    let keys = Authenticator::of(server).map(|authenticator| authenticator.keys().clone());
    let token = keys.and_then(|keys| keys.sign(&claims)).ok_or_else(|| {
        Status::internal("this API server has no key to sign tokens: set --service-account-signing-key-file")
    })?;
    Ok(respond::value(ctx.accept, StatusCode::CREATED, &reply(wanted, &claims, &token, seconds)))
}

/// Sets the namespace and the default lifetime, normalizes the request and records its manager.
fn prepare_request(scope: &Scope<'_>, wanted: &mut Object) -> api::Result<()> {
    ensure_namespace(scope, wanted)?;
    wanted.set("spec.expirationSeconds", wanted.i64_at("spec.expirationSeconds").unwrap_or(DEFAULT_SECONDS));
    let (schema, writer) = (canonicalize(wanted), managed_fields::writer(scope, "authentication.k8s.io/v1"));
    managed::update(schema.as_deref(), None, wanted, &writer);
    Ok(())
}

fn audiences(server: &Server, wanted: &Object) -> Vec<String> {
    let requested = wanted.list_at("spec.audiences").iter().filter_map(Value::as_str).map(str::to_owned);
    let requested: Vec<String> = requested.filter(|audience| !audience.is_empty()).collect();
    if requested.is_empty() { server.config().audiences.clone() } else { requested }
}

fn duration(server: &Server, wanted: &Object) -> api::Result<i64> {
    let seconds = wanted.i64_at("spec.expirationSeconds").unwrap_or(DEFAULT_SECONDS);
    let path = Path::new("spec").child("expirationSeconds");
    let invalid = |why: &str| {
        let kind = GroupKind { group: "authentication.k8s.io".into(), kind: "TokenRequest".into() };
        Err(Status::invalid(&kind, "", vec![FieldError::invalid(&path, seconds, why)]))
    };
    match seconds {
        ..MIN_SECONDS => invalid("may not specify a duration less than 10 minutes"),
        _ if seconds > MAX_SECONDS => invalid("may not specify a duration larger than 2^32 seconds"),
        _ => {
            let most = server.config().flags.service_account_max_token_expiration;
            let most = most.and_then(|limit| i64::try_from(limit.as_secs()).ok()).filter(|limit| *limit > 0);
            Ok(seconds.min(most.unwrap_or(seconds)))
        }
    }
}

/// The objects a token is bound to.
#[derive(Default)]
struct BoundObjects {
    pod: Option<Ref>,
    secret: Option<Ref>,
    node: Option<Ref>,
}

fn reference(object: &Object) -> Ref {
    Ref { name: object.name().to_owned(), uid: object.uid().to_owned() }
}

async fn bind(server: &Server, account: &Object, wanted: &Object) -> api::Result<BoundObjects> {
    let mut bound = BoundObjects::default();
    if wanted.map_at("spec.boundObjectRef").is_none() {
        return Ok(bound);
    }
    let (version, kind) =
        (wanted.str_at("spec.boundObjectRef.apiVersion"), wanted.str_at("spec.boundObjectRef.kind"));
    let name = wanted.str_at("spec.boundObjectRef.name");
    let (plural, namespace) = match (version, kind) {
        ("v1", "Pod") => ("pods", account.namespace()),
        ("v1", "Secret") => ("secrets", account.namespace()),
        ("v1", "Node") => ("nodes", ""),
        _ => {
            let why = format!("cannot bind token to object of type {version}, Kind={kind}");
            return Err(Status::bad_request(why));
        }
    };
    let resource = server.resource("", plural);
    let object = server.get(&resource, namespace, name).await?;
    let uid = wanted.str_at("spec.boundObjectRef.uid");
    if !uid.is_empty() && uid != object.uid() {
        let why = format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated"
        );
        return Err(Status::conflict(&resource.group_resource(), name, why));
    }
    match plural {
        "pods" => {
            if object.str_at("spec.serviceAccountName") != account.name() {
                let why = format!(
                    "cannot bind token for serviceaccount {:?} to pod running with different serviceaccount name.",
                    account.name()
                );
                return Err(Status::bad_request(why));
            }
            bound.node = node_of(server, &object);
            bound.pod = Some(reference(&object));
        }
        "secrets" => bound.secret = Some(reference(&object)),
        _ => bound.node = Some(reference(&object)),
    }
    Ok(bound)
}

/// The reference to a pod's node. A cached read is enough, because the token's validity depends on the pod
/// reference.
fn node_of(server: &Server, pod: &Object) -> Option<Ref> {
    let name = pod.str_at("spec.nodeName");
    let node = server.cached_get(&server.resource("", "nodes"), "", name);
    (!name.is_empty()).then(|| Ref {
        name: name.to_owned(),
        uid: node.map(|node| node.uid().to_owned()).unwrap_or_default(),
    })
}

fn claims(
    server: &Server,
    account: &Object,
    bound: BoundObjects,
    audiences: Vec<String>,
    seconds: i64,
) -> Claims {
    let now = Timestamp::now().as_second();
    let config = server.config();
    let issuers = &config.flags.service_account_issuer;
    let extended = config.flags.service_account_extend_token_expiration
        && seconds == POD_SECONDS
        && bound.pod.is_some()
        && audiences.iter().all(|audience| config.audiences.contains(audience));
    Claims {
        aud: audiences,
        exp: now + if extended { EXTENDED_SECONDS } else { seconds },
        iat: now,
        nbf: now,
        iss: issuers.first().cloned().unwrap_or_default(),
        jti: uuid::Uuid::new_v4().to_string(),
        sub: account_user(account.namespace(), account.name()),
        kubernetes: PrivateClaims {
            namespace: account.namespace().to_owned(),
            node: bound.node,
            pod: bound.pod,
            secret: bound.secret,
            serviceaccount: reference(account),
            warnafter: extended.then_some(now + seconds),
        },
    }
}

fn reply(mut wanted: Object, claims: &Claims, token: &str, seconds: i64) -> Value {
    // Report the requested lifetime even if the token lasts longer, so that clients refresh it in time.
    let expires =
        Timestamp::from_second(claims.iat + seconds).map(api::meta::time::format).unwrap_or_default();
    wanted.set("spec.expirationSeconds", seconds);
    wanted.set("status", json!({"token": token, "expirationTimestamp": expires}));
    wanted.into_value()
}
