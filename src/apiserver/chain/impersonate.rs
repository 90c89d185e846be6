//! User impersonation: an authorized user acts as the user named in the `Impersonate-*` headers.

use crate::{
    authz::authorize,
    protocol::request::{RequestInfo, decode},
    server::Server,
    user::{ANONYMOUS, UNAUTHENTICATED, UserInfo},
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
    let mut other = UserInfo { name: name.clone(), uid: String::new(), groups, extra: Default::default() };
    authorize_user(server, &user, &mut other).await?;
    for group in &other.groups {
        authorize_impersonation(server, &user, ("", "groups", ""), group).await?;
    }
    if let Some(uid) = uids.first() {
        authorize_impersonation(server, &user, ("authentication.k8s.io", "uids", ""), uid).await?;
        other.uid = uid.clone();
    }
    for (key, value) in extras {
        authorize_impersonation(server, &user, ("authentication.k8s.io", "userextras", &key), &value).await?;
        other.extra.entry(key).or_default().push(value);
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

/// Authorizes impersonating the user name. A service account gets its default groups if the request names
/// none.
async fn authorize_user(server: &Server, user: &UserInfo, other: &mut UserInfo) -> api::Result<()> {
    let Some((namespace, name)) = crate::user::split_account(&other.name) else {
        return authorize_impersonation(server, user, ("", "users", ""), &other.name).await;
    };
    let info = RequestInfo {
        verb: "impersonate",
        is_resource: true,
        version: "v1".into(),
        resource: "serviceaccounts".into(),
        namespace: namespace.into(),
        name: name.into(),
        ..RequestInfo::default()
    };
    authorize(server, user, &info).await?;
    if other.groups.is_empty() {
        other.groups = crate::user::account_groups(namespace);
    }
    Ok(())
}

async fn authorize_impersonation(
    server: &Server,
    user: &UserInfo,
    what: (&str, &str, &str),
    name: &str,
) -> api::Result<()> {
    let (group, resource, subresource) = what;
    let info = RequestInfo {
        verb: "impersonate",
        is_resource: true,
        group: group.into(),
        version: "v1".into(),
        resource: resource.into(),
        subresource: subresource.into(),
        name: name.into(),
        ..RequestInfo::default()
    };
    authorize(server, user, &info).await
}
