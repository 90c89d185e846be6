//! Finds the bearer tokens of a request, and verifies the signatures of JSON Web Tokens.
//!
//! A browser cannot set the `Authorization` header of a WebSocket, so it offers its token as a subprotocol.

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use http::header::{AUTHORIZATION, SEC_WEBSOCKET_PROTOCOL};
use http::{HeaderMap, HeaderValue};
use jsonwebtoken::{Algorithm, DecodingKey, Validation};
use serde::de::DeserializeOwned;

use crate::protocol::upgrade::{is_websocket, subprotocols};

/// The start of a subprotocol that holds a token.
const SUBPROTOCOL: &str = "base64url.bearer.authorization.k8s.io.";

/// The subprotocols offer a token, but not in the required way.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Malformed;

/// Claims of a token that this key has signed. Times, audience and issuer are not checked.
pub(crate) fn verified_claims<T: DeserializeOwned + Clone>(
    token: &str,
    algorithm: Algorithm,
    key: &DecodingKey,
) -> Option<T> {
    let mut validation = Validation::new(algorithm);
    validation.required_spec_claims.clear();
    (validation.validate_exp, validation.validate_nbf, validation.validate_aud) = (false, false, false);
    jsonwebtoken::decode::<T>(token, key, &validation).ok().map(|data| data.claims)
}

/// The token in the `Authorization` header. As in Kubernetes, another scheme or an empty token counts as no
/// credential.
pub(super) fn in_header(headers: &HeaderMap) -> Option<&str> {
    let value = str::from_utf8(headers.get(AUTHORIZATION)?.as_bytes()).ok()?;
    let (scheme, rest) = value.trim_ascii().split_once(' ')?;
    rest.split(' ').next().filter(|token| scheme.eq_ignore_ascii_case("bearer") && !token.is_empty())
}

/// The token in the subprotocols of a WebSocket handshake. The client must also offer another subprotocol,
/// because the server has to name one in its response.
pub(super) fn in_subprotocols(headers: &HeaderMap) -> Result<Option<String>, Malformed> {
    if !is_websocket(headers) {
        return Ok(None);
    }
    let tokens: Vec<&str> = subprotocols(headers).filter_map(|name| name.strip_prefix(SUBPROTOCOL)).collect();
    match tokens[..] {
        [] | [""] => Ok(None),
        [encoded] if subprotocols(headers).count() > 1 => {
            let bytes = BASE64_URL_SAFE_NO_PAD.decode(encoded).map_err(|_| Malformed)?;
            String::from_utf8(bytes).map(Some).map_err(|_| Malformed)
        }
        _ => Err(Malformed),
    }
}

/// Removes all tokens, whether or not they were used, so that none is echoed or forwarded.
pub(super) fn strip(headers: &mut HeaderMap) {
    headers.remove(AUTHORIZATION);
    if !headers.contains_key(SEC_WEBSOCKET_PROTOCOL) {
        return;
    }
    let others: Vec<&str> = subprotocols(headers).filter(|name| !name.starts_with(SUBPROTOCOL)).collect();
    match HeaderValue::from_str(&others.join(", ")) {
        Ok(others) if !others.is_empty() => headers.insert(SEC_WEBSOCKET_PROTOCOL, others),
        _ => headers.remove(SEC_WEBSOCKET_PROTOCOL),
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_in_the_header() {
        let check = |values: &[&str], expect: Option<&str>| {
            let headers = values.iter().map(|value| (AUTHORIZATION, value.parse().unwrap())).collect();
            assert_eq!(in_header(&headers), expect, "{values:?}");
        };
        check(&[], None);
        check(&["Bearer abc"], Some("abc"));
        check(&["bearer abc"], Some("abc"));
        check(&["Bearer  abc"], None);
        check(&["Bearer"], None);
        check(&["Bearer "], None);
        check(&[""], None);
        check(&["Basic YTpi"], None);
        check(&["Bearer a", "Bearer b"], Some("a"));
        check(&["Bearer a b"], Some("a"));
    }

    #[test]
    fn tokens_in_the_subprotocols() {
        // `~` is the start of a subprotocol with a token.
        let check = |values: &[&str], expect: Result<Option<&str>, Malformed>, left: Option<&str>| {
            let offer =
                |value: &&str| (SEC_WEBSOCKET_PROTOCOL, value.replace('~', SUBPROTOCOL).parse().unwrap());
            let mut headers: HeaderMap = values.iter().map(offer).collect();
            assert_eq!(in_subprotocols(&headers), Ok(None), "not a handshake: {values:?}");
            headers.insert("connection", HeaderValue::from_static("Upgrade"));
            headers.insert("upgrade", HeaderValue::from_static("websocket"));
            assert_eq!(in_subprotocols(&headers), expect.map(|token| token.map(str::to_owned)), "{values:?}");
            strip(&mut headers);
            let found: Vec<_> = headers.get_all(SEC_WEBSOCKET_PROTOCOL).iter().collect();
            assert_eq!(found, Vec::from_iter(left), "{values:?}");
        };
        check(&[], Ok(None), None);
        check(&[""], Ok(None), None);
        check(&["x,y"], Ok(None), Some("x, y"));
        check(&["x,~YQ, y"], Ok(Some("a")), Some("x, y"));
        check(&["~YQ", "x"], Ok(Some("a")), Some("x"));
        check(&["~, x"], Ok(None), Some("x"));
        check(&["~YQ"], Err(Malformed), None);
        check(&["~YQ, ~YQ, x"], Err(Malformed), Some("x"));
        check(&["~YQ==, x"], Err(Malformed), Some("x"));
        check(&["~_w, x"], Err(Malformed), Some("x"));
    }
}
