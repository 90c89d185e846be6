//! The aggregation layer: proxies requests for an APIService's group and version to its extension API server.
//!
//! Invariants:
//! - Requests are authorized before they are proxied.
//! - The extension API server gets the user in `X-Remote-*` headers, with the proxy client certificate, and
//!   never the user's credentials.
//! - Its redirects are not passed on, because clients would follow them with their credentials.
//! - Built-in groups are never proxied, except `metrics.k8s.io` while an installed metrics-server is
//!   Available.

pub(crate) mod apis;
mod availability;
mod discovery;

use std::sync::Arc;

use api::{
    Object, Resource,
    meta::{condition::holds, status::Status},
};
use axum::{
    extract::Request,
    response::{IntoResponse, Response},
};
use http::{HeaderMap, HeaderName, HeaderValue};
use rustls::{ClientConfig, RootCertStore};

pub(crate) use availability::{catch_up, run};
pub(crate) use discovery::version_discovery;

use crate::{flags::Flags, protocol::request::RequestInfo, server::Server, tunnel, user::UserInfo, webhook};
use apis::{AggregatedApi, AggregatedApis};

const GROUP: &str = "apiregistration.k8s.io";
/// The condition type of an APIService.
const AVAILABLE: &str = "Available";
/// The group that this server serves itself while no metrics-server is available.
const METRICS: &str = "metrics.k8s.io";

/// The APIService to whose Service a request is proxied, if any.
pub(crate) fn backing_service(server: &Server, info: &RequestInfo) -> Option<Arc<Object>> {
    let (group, version) = if info.is_resource {
        let built_in = |r: &Arc<Resource>| !r.custom && r.is_served() && r.group != METRICS;
        // The common case returns before the lookup of the APIService.
        if server.catalog().find(&info.group, &info.version, &info.resource).is_some_and(built_in) {
            return None;
        }
        (info.group.as_str(), info.version.as_str())
    } else {
        let path = info.path.trim_matches('/');
        path.strip_prefix("openapi/v3/").unwrap_or(path).strip_prefix("apis/")?.split_once('/')?
    };
    let service = remote_service(server, group, version)?;
    let available = holds(&service, AVAILABLE);
    is_delegated(server, group, version, available).then_some(service)
}

/// The APIService of a group and version, if it names the Service of an extension API server.
pub(crate) fn remote_service(server: &Server, group: &str, version: &str) -> Option<Arc<Object>> {
    let found = server.cached_get(&server.resource(GROUP, "apiservices"), "", &format!("{version}.{group}"));
    found.filter(|service| service.map_at("spec.service").is_some())
}

/// The groups and versions of extension API servers, for discovery. An unchecked one is listed as unavailable
/// rather than omitted, because clients such as the namespace controller assume that a missing group has no
/// objects.
pub(crate) fn aggregated_apis(server: &Server) -> Vec<AggregatedApi> {
    let mut all = server.extension::<AggregatedApis>().list();
    for service in server.cached_list(&server.resource(GROUP, "apiservices"), None) {
        let new = AggregatedApi::unchecked(&service);
        let is_listed = all.iter().any(|one| one.group == new.group && one.version == new.version);
        if service.map_at("spec.service").is_some()
            && !is_listed
            && is_delegated(server, &new.group, &new.version, false)
        {
            all.push(new);
        }
    }
    all
}

/// Whether requests for a group and version are delegated to the Service of their APIService.
fn is_delegated(server: &Server, group: &str, version: &str, available: bool) -> bool {
    let built_in = server
        .catalog()
        .iter()
        .any(|r| r.group == group && r.version == version && !r.custom && r.is_served());
    !built_in || (group == METRICS && available)
}

/// Proxies a request to the extension API server.
pub(crate) async fn forward(
    server: &Server,
    service: &Object,
    user: &UserInfo,
    request: Request,
) -> api::Result<Response> {
    if !holds(service, AVAILABLE) {
        return Err(Status::service_unavailable("service unavailable"));
    }
    let path = request.uri().path_and_query().map_or_else(|| "/".to_owned(), ToString::to_string);
    let answer = send(server, service, user, &path, request).await?;
    if answer.status().is_redirection() && answer.headers().contains_key(http::header::LOCATION) {
        let why = format!(
            "the server of the APIService {} answered with a redirect, which is not allowed",
            service.name()
        );
        return Ok((http::StatusCode::BAD_GATEWAY, why).into_response());
    }
    Ok(answer)
}

async fn send(
    server: &Server,
    service: &Object,
    user: &UserInfo,
    path: &str,
    request: Request,
) -> Result<Response, tunnel::service::Error> {
    let unusable = |why: String| Status::service_unavailable(format!("error trying to reach service: {why}"));
    let port = service.i64_at("spec.service.port").unwrap_or(443).to_string();
    let backend = tunnel::ServiceBackend {
        namespace: service.str_at("spec.service.namespace"),
        name: service.str_at("spec.service.name"),
        port: &port,
        tls: Arc::new(tls(service, &server.config().flags).map_err(unusable)?),
        headers: identity_headers(user, &server.config().flags),
    };
    tunnel::forward_to_service(server, backend, path, request).await
}

/// The front proxy headers that identify a user.
fn identity_headers(user: &UserInfo, flags: &Flags) -> HeaderMap {
    let mut headers = HeaderMap::new();
    let mut add = |name: Option<String>, value: &str| {
        let name = name.and_then(|name| HeaderName::from_bytes(name.to_lowercase().as_bytes()).ok());
        if let (Some(name), Ok(value)) = (name, HeaderValue::from_bytes(value.as_bytes())) {
            headers.append(name, value);
        }
    };
    add(flags.requestheader_username_headers.first().cloned(), &user.name);
    if !user.uid.is_empty() {
        add(flags.requestheader_uid_headers.first().cloned(), &user.uid);
    }
    for group in &user.groups {
        add(flags.requestheader_group_headers.first().cloned(), group);
    }
    let prefix = flags.requestheader_extra_headers_prefix.first();
    for (key, values) in &user.extra {
        let name = prefix.map(|prefix| format!("{prefix}{}", escape(key)));
        values.iter().for_each(|value| add(name.clone(), value));
    }
    headers
}

/// Percent-encodes a key of the user's extra fields for a header name.
fn escape(key: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$&'*+-.^_`|~".contains(&byte);
    key.bytes()
        .map(|byte| if is_plain(byte) { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}

/// The TLS configuration for an extension API server. Certificate files are read for every connection, so renewed ones
/// are used at once.
fn tls(service: &Object, flags: &Flags) -> Result<ClientConfig, String> {
    let bundle = Some(service.str_at("spec.caBundle")).filter(|bundle| !bundle.is_empty());
    let mut config = if service.bool_at("spec.insecureSkipTLSVerify") {
        ClientConfig::clone(&serve::unverified())
    } else {
        webhook::tls_config(bundle)?
    };
    if let (Some(certificate), Some(key)) = (&flags.proxy_client_cert_file, &flags.proxy_client_key_file) {
        let say = |error: serve::Error| error.to_string();
        let (chain, key) = (serve::pem::certs(certificate).map_err(say)?, serve::pem::key(key).map_err(say)?);
        let builder = serve::crypto::client().with_root_certificates(RootCertStore::empty());
        let own = builder.with_client_auth_cert(chain, key).map_err(|error| error.to_string())?;
        config.client_auth_cert_resolver = own.client_auth_cert_resolver;
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_in_headers() {
        assert_eq!(escape("example.org/team"), "example.org%2Fteam");
        assert_eq!(escape("Scopes"), "Scopes");
    }
}
