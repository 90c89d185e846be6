//! The headers with which a client asks for a protocol upgrade.

use http::{HeaderMap, HeaderName, header};

/// The elements of a header that is a comma-separated list.
pub(crate) fn elements(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).map(str::trim).filter(|element| !element.is_empty())
}

/// Whether the request asks for a protocol upgrade.
pub(crate) fn is_upgrade(headers: &HeaderMap) -> bool {
    headers.contains_key(header::UPGRADE)
        && elements(headers, header::CONNECTION).any(|element| element.eq_ignore_ascii_case("upgrade"))
}

/// Whether the request asks for an upgrade to WebSocket.
pub(crate) fn is_websocket(headers: &HeaderMap) -> bool {
    let upgrade = headers.get(header::UPGRADE);
    upgrade.is_some_and(|name| name.as_bytes().eq_ignore_ascii_case(b"websocket")) && is_upgrade(headers)
}

/// The WebSocket subprotocols that the client offers, in its order of preference.
pub(crate) fn subprotocols(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    elements(headers, header::SEC_WEBSOCKET_PROTOCOL)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upgrades() {
        let check = |pairs: &[(&str, &str)], upgrade: bool, websocket: bool| {
            let given = pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            let given: HeaderMap = given.collect();
            assert_eq!((is_upgrade(&given), is_websocket(&given)), (upgrade, websocket), "{pairs:?}");
        };
        check(&[("connection", "Upgrade"), ("upgrade", "SPDY/3.1")], true, false);
        check(&[("connection", "keep-alive, upgrade"), ("upgrade", "WebSocket")], true, true);
        check(&[("connection", "Upgrade")], false, false);
        check(&[("upgrade", "websocket")], false, false);
    }
}
