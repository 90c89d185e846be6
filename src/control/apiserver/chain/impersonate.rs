//! User impersonation: an authorized user acts as the user named in the `Impersonate-*` headers.

mod constrained;

use crate::{
    authz::authorize,
    protocol::request::{RequestInfo, decode},
    server::Server,
    user::{ANONYMOUS, NODE_PREFIX, NODES, UNAUTHENTICATED, UserInfo, account_groups, split_account},
};
use api::meta::status::Status;
use http::{HeaderMap, HeaderValue};
use std::sync::Arc;

const EXTRA: &str = "impersonate-extra-";

/// Whether a request has any `Impersonate-*` header.
pub(super) fn is_requested(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| name.as_str().starts_with("impersonate-"))
}

/// Authorizes the impersonation and returns the user that the request acts as.
pub(super) async fn user(
    server: &Server,
    user: Arc<UserInfo>,
    request: &RequestInfo,
    headers: &HeaderMap,
) -> api::Result<Arc<UserInfo>> {
    let all = |name: &str| headers.get_all(name).iter().map(text).collect::<api::Result<Vec<String>>>();
    let (names, groups, uids) =
        (all("impersonate-user")?, all("impersonate-group")?, all("impersonate-uid")?);
    let extras = headers
        .iter()
        .filter_map(|(name, value)| Some((name.as_str().strip_prefix(EXTRA)?, value)))
        .map(|(key, value)| Ok((decode(key, false).into_owned(), text(value)?)))
        .collect::<api::Result<Vec<(String, String)>>>()?;
    let Some(name) = names.first().filter(|name| !name.is_empty()) else {
        if groups.is_empty() && uids.is_empty() && extras.is_empty() {
            return Ok(user);
        }
        return Err(Status::bad_request("requested impersonation without impersonating a user"));
    };
    let uid = uids.into_iter().next().unwrap_or_default();
    let mut other = UserInfo { name: name.clone(), uid, groups, ..UserInfo::default() };
    extras.into_iter().for_each(|(key, value)| other.extra.entry(key).or_default().push(value));
    if let Err(refusal) = authorize_unconstrained(server, &user, &other).await {
        let mode = constrained::authorize(server, &user, &other, request).await.ok_or(refusal)?;
        other.constraint = Some(Box::new((UserInfo::clone(&user), mode)));
    }
    match split_account(&other.name) {
        Some((namespace, _)) if other.groups.is_empty() => other.groups = account_groups(namespace),
        _ if other.constraint.is_some() && other.name.starts_with(NODE_PREFIX) => {
            other.groups = vec![NODES.into()]
        }
        _ => {}
    }
    if other.name == ANONYMOUS && !other.in_group(UNAUTHENTICATED) {
        other.groups.push(UNAUTHENTICATED.into());
    }
    other.mark_authenticated();
    request.audit.impersonated(&other);
    Ok(other.into())
}

/// The value of a header. An unreadable one must not be skipped: the request would then run with the
/// permissions of the impersonator.
fn text(value: &HeaderValue) -> api::Result<String> {
    String::from_utf8(value.as_bytes().to_vec())
        .map_err(|_| Status::bad_request("the value of an Impersonate header is not UTF-8"))
}

/// Authorizes each part of the other user with the verb `impersonate`, which allows any request as that user.
async fn authorize_unconstrained(server: &Server, user: &UserInfo, other: &UserInfo) -> api::Result<()> {
    for part in constrained::parts(other) {
        let is_core = matches!(part.resource, "users" | "groups" | "serviceaccounts");
        let info = RequestInfo {
            verb: "impersonate",
            is_resource: true,
            group: if is_core { "" } else { part.group }.into(),
            version: "v1".into(),
            resource: part.resource.into(),
            subresource: part.subresource.into(),
            namespace: part.namespace.into(),
            name: part.name.into(),
            ..RequestInfo::default()
        };
        authorize(server, user, &info).await?;
    }
    Ok(())
}
