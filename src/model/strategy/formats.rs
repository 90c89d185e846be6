//! Validators for value formats that several kinds use: IP addresses, CIDRs and URLs. Each returns
//! Kubernetes' error messages.

use super::rules::{has, text};
use api::meta::{
    field::{FieldError, Path},
    name,
};
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde_json::{Map, Value};
use std::net::{IpAddr, Ipv4Addr};

const ADDRESS: &str = "must be a valid IP address, (e.g. 10.9.8.7 or 2001:db8::ffff)";
const RANGE: &str = "must be a valid CIDR value, (e.g. 10.9.8.0/24 or 2001:db8::/64)";
const URL: &str = "; desired format: https://host[/path]";

/// Parses an IP address as legacy fields do: leading zeros in octets are ignored, and an IPv4-mapped
/// address is an IPv4 address.
pub fn parse_address(text: &str) -> Option<IpAddr> {
    if text.contains(':') {
        return text.parse::<IpAddr>().ok().map(|address| address.to_canonical());
    }
    let octet = |octet: &str| match octet.len() {
        1.. if octet.bytes().all(|b| b.is_ascii_digit()) => octet.parse::<u8>().ok(),
        _ => None,
    };
    let octets: Option<Vec<u8>> = text.split('.').map(octet).collect();
    let octets: [u8; 4] = octets?.try_into().ok()?;
    Some(Ipv4Addr::from(octets).into())
}

/// Parses a CIDR as legacy fields do: bits after the prefix are ignored.
pub(super) fn parse_range(text: &str) -> Option<IpNet> {
    let (address, prefix) = text.split_once('/')?;
    let prefix = prefix.parse().ok().filter(|_| prefix.bytes().all(|b| b.is_ascii_digit()))?;
    match parse_address(address)? {
        IpAddr::V4(address) => Some(Ipv4Net::new(address, prefix).ok()?.trunc().into()),
        IpAddr::V6(address) => Some(Ipv6Net::new(address, prefix).ok()?.trunc().into()),
    }
}

/// Validates an IP address in a legacy field.
pub(super) fn address(text: &str) -> Vec<String> {
    parse_address(text).map_or_else(|| vec![ADDRESS.to_owned()], |_| Vec::new())
}

/// The warning for an IP address that a legacy field accepts although it is not in canonical form.
pub(super) fn address_warning(text: &str) -> Vec<String> {
    Vec::from_iter(parse_address(text).and_then(|address| not_canonical(text, &address.to_string())))
}

/// The warning for a CIDR that a legacy field accepts although it is not in canonical form. An address with
/// bits after the prefix is more likely a mistake than a spelling, and has a warning of its own.
pub(super) fn range_warnings(text: &str) -> Vec<String> {
    let Some(range) = parse_range(text) else { return Vec::new() };
    let written = text.split('/').next().and_then(parse_address);
    match written.filter(|address| *address != range.addr()) {
        Some(host) => vec![format!(
            "{text:?} has bits set after its prefix; write \"{range}\" for the network or \"{}\" for the one address",
            IpNet::from(host)
        )],
        None => Vec::from_iter(not_canonical(text, &range.to_string())),
    }
}

fn not_canonical(text: &str, canonical: &str) -> Option<String> {
    (text != canonical).then(|| {
        format!("{text:?} is not in canonical form, so other programs may misread it; write {canonical:?}")
    })
}

/// Validates a host name that must not be an IP address.
pub(super) fn host_name(text: &str) -> Vec<String> {
    let mut errors = name::dns1123_subdomain(text);
    errors.extend(parse_address(text).map(|_| "must be a DNS name, not an IP address".to_owned()));
    errors
}

/// Validates the IP address of an endpoint.
pub(super) fn endpoint(text: &str) -> Vec<String> {
    let Some(address) = parse_address(text) else { return vec![ADDRESS.to_owned()] };
    let link_local = match address {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    };
    let link_multicast = match address {
        IpAddr::V4(v4) => v4.octets()[..3] == [224, 0, 0],
        IpAddr::V6(v6) => v6.segments()[0] & 0xff0f == 0xff02,
    };
    let why = if address.is_unspecified() {
        format!("may not be unspecified ({text})")
    } else if address.is_loopback() {
        "may not be in the loopback range (127.0.0.0/8, ::1/128)".to_owned()
    } else if link_local {
        "may not be in the link-local range (169.254.0.0/16, fe80::/10)".to_owned()
    } else if link_multicast {
        "may not be in the link-local multicast range (224.0.0.0/24, ff02::/10)".to_owned()
    } else {
        return Vec::new();
    };
    vec![why]
}

/// Validates a CIDR in a legacy field.
pub(super) fn range(text: &str) -> Vec<String> {
    parse_range(text).map_or_else(|| vec![RANGE.to_owned()], |_| Vec::new())
}

/// Validates a CIDR that must be in canonical form.
pub(super) fn exact_range(text: &str) -> Vec<String> {
    let Some(range) = parse_range(text) else { return vec![RANGE.to_owned()] };
    let (address, prefix) = text.split_once('/').unwrap_or((text, ""));
    let address = address.parse::<IpAddr>().ok().filter(|_| prefix == "0" || !prefix.starts_with('0'));
    let why = match address {
        None => "must not have leading 0s in IP or prefix length".to_owned(),
        Some(address) if address != address.to_canonical() => {
            "must not have an IPv4-mapped IPv6 address".to_owned()
        }
        Some(address) if address != range.addr() => {
            "must not have bits set beyond the prefix length".to_owned()
        }
        Some(_) if range.to_string() != text => format!("must be in canonical form (\"{range}\")"),
        Some(_) => return Vec::new(),
    };
    vec![why]
}

/// Validates a domain-prefixed path such as `example.com/anything`, as used for controller names.
pub(super) fn domain_path(text: &str) -> Vec<String> {
    match text.split_once('/') {
        Some((host, path)) if !host.is_empty() && !path.is_empty() => {
            let fits = |b: u8| b.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&b);
            let mut errors = name::dns1123_subdomain(host);
            if !path.bytes().all(fits) {
                let regex = "[A-Za-z0-9/\\-._~%!$&'()*+,;=:]+";
                errors.push(format!("Invalid path (regex used for validation is '{regex}')"));
            }
            errors
        }
        _ => vec!["must be a domain-prefixed path (such as \"acme.io/foo\")".to_owned()],
    }
}

/// Validates a webhook's client configuration: a URL or a Service.
pub(crate) fn webhook_client(client: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    match (client.get("url").and_then(Value::as_str), client.get("service").and_then(Value::as_object)) {
        (Some(link), None) => url(link, &path.child("url"), errors),
        (None, Some(service)) => webhook_service(service, &path.child("service"), errors),
        _ => errors.push(FieldError::required(path, "exactly one of url or service is required")),
    }
}

/// The reason why a URL cannot be parsed, if any.
fn url_syntax_error(link: &str) -> Option<&'static str> {
    let before_query = link.split(['?', '#']).next().unwrap_or_default();
    let authority = before_query.split_once("://").and_then(|(_, rest)| rest.split('/').next());
    let host = authority.and_then(|authority| authority.rsplit('@').next()).unwrap_or_default();
    let port = host.rsplit(']').next().and_then(|rest| rest.rsplit_once(':')).map_or("", |(_, port)| port);
    let is_escape = |rest: &str| rest.get(..2).is_some_and(|hex| hex.bytes().all(|b| b.is_ascii_hexdigit()));
    let faults = [
        (link.contains(|c: char| c.is_ascii_control()), "invalid control character in URL"),
        (host.contains([' ', '\\', '^', '`', '{', '|', '}']), "invalid character in host name"),
        (!port.bytes().all(|b| b.is_ascii_digit()), "invalid port after host"),
        (!before_query.split('%').skip(1).all(is_escape), "invalid URL escape"),
    ];
    faults.into_iter().find_map(|(is_found, why)| is_found.then_some(why))
}

fn url(link: &str, path: &Path, errors: &mut Vec<FieldError>) {
    if let Some(why) = url_syntax_error(link) {
        return errors.push(FieldError::required(path, format!("url must be a valid URL: {why}{URL}")));
    }
    let mut refuse = |value: &str, why: String| errors.push(FieldError::invalid(path, value, why));
    let (link, fragment) = link.split_once('#').unwrap_or((link, ""));
    let (link, query) = link.split_once('?').unwrap_or((link, ""));
    let (scheme, rest) = link.split_once("://").unwrap_or(("", link));
    if !scheme.eq_ignore_ascii_case("https") {
        refuse(scheme, format!("'https' is the only allowed URL scheme{URL}"));
    }
    let authority = if scheme.is_empty() { "" } else { rest.split('/').next().unwrap_or_default() };
    let (user, host) = authority.rsplit_once('@').unwrap_or(("", authority));
    if host.is_empty() {
        refuse(host, format!("host must be specified{URL}"));
    }
    for (part, why) in [
        (user, "user information is not permitted in the URL"),
        (fragment, "fragments are not permitted in the URL"),
        (query, "query parameters are not permitted in the URL"),
    ] {
        if !part.is_empty() {
            refuse(part, why.to_owned());
        }
    }
}

fn webhook_service(service: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    for field in ["name", "namespace"] {
        if text(service, field).is_empty() {
            errors.push(FieldError::required(&path.child(field), ""));
        }
    }
    port(service, path, errors);
    let link = text(service, "path");
    let mut refuse = |why: String| errors.push(FieldError::invalid(&path.child("path"), link, why));
    if matches!(link, "" | "/") {
        return;
    }
    if !link.starts_with('/') {
        refuse("must start with a '/'".to_owned());
    }
    let steps = link.get(1..).unwrap_or_default();
    for (i, step) in steps.strip_suffix('/').unwrap_or(steps).split('/').enumerate() {
        if step.is_empty() {
            refuse(format!("segment[{i}] may not be empty"));
        } else {
            name::dns1123_subdomain(step).into_iter().for_each(|why| refuse(format!("segment[{i}]: {why}")));
        }
    }
}

/// The reason why base64 text is not a list of PEM certificates, if any.
pub(super) fn certificate_chain(base64: &str) -> Option<String> {
    use base64::Engine;
    let pem = base64::prelude::BASE64_STANDARD.decode(base64).unwrap_or_default();
    let blocks: Vec<_> = x509_parser::pem::Pem::iter_from_buffer(&pem).map_while(Result::ok).collect();
    if blocks.is_empty() {
        return Some("must contain at least one CERTIFICATE PEM block".to_owned());
    }
    blocks.iter().find_map(|block| match block.label.as_str() {
        "CERTIFICATE" => block.parse_x509().err().map(|_| "x509: malformed certificate".to_owned()),
        other => Some(format!("only CERTIFICATE PEM blocks are allowed, found {other:?}")),
    })
}

/// Validates the port of a Service that the API server calls.
pub(super) fn port(service: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    let number = service.get("port").and_then(Value::as_i64).unwrap_or_default();
    if has(service, "port") && !(1..=65535).contains(&number) {
        let why = "port is not valid: must be between 1 and 65535, inclusive";
        errors.push(FieldError::invalid(&path.child("port"), number, why));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_ranges() {
        fn check(form: fn(&str) -> Vec<String>, good: &[&str], bad: &[(&str, &str)]) {
            for text in good {
                assert_eq!(form(text), Vec::<String>::new(), "{text}");
            }
            for (text, why) in bad {
                assert!(form(text).iter().any(|e| e.contains(why)), "{text}: {:?}", form(text));
            }
        }
        let good = ["10.0.0.1", "010.0.0.1", "2001:db8::1"];
        check(endpoint, &good, &[("", "valid IP"), ("10.0.0", "valid IP"), ("10.0.0.+1", "valid IP")]);
        check(endpoint, &[], &[("0.0.0.0", "unspecified"), ("127.0.0.1", "loopback"), ("::1", "loopback")]);
        check(endpoint, &[], &[("169.254.169.254", "link-local range"), ("224.0.0.9", "multicast range")]);
        check(range, &["10.0.0.0/8", "10.1.2.3/8", "::/0"], &[("10.0.0.0", "CIDR"), ("10.0.0.0/33", "CIDR")]);
        check(
            exact_range,
            &["10.0.0.0/8"],
            &[("10.1.0.0/8", "beyond the prefix"), ("010.0.0.0/8", "leading")],
        );
        check(exact_range, &["2001:db8::/64"], &[("2001:DB8::/64", "canonical form (\"2001:db8::/64\")")]);
        check(
            address_warning,
            &["10.0.0.1", "2001:db8::1", "x"],
            &[("2001:DB8::1", "write \"2001:db8::1\"")],
        );
        let plain = "is not in canonical form, so other programs may misread it; write \"10.0.0.1\"";
        check(address_warning, &[], &[("010.0.0.1", plain), ("::ffff:10.0.0.1", plain)]);
        let either = "write \"10.0.0.0/8\" for the network or \"10.0.0.1/32\" for the one address";
        check(range_warnings, &["10.0.0.0/8", "::/0"], &[("10.0.0.1/8", either)]);
        check(
            range_warnings,
            &[],
            &[("10.0.0.0/08", "write \"10.0.0.0/8\""), ("2001:DB8::/64", "write \"2001:db8::/64\"")],
        );
        check(
            domain_path,
            &["a.io/b"],
            &[("a.io", "domain-prefixed"), ("A/b", "subdomain"), ("a/b c", "path")],
        );
    }

    #[test]
    fn webhooks_are_called_by_https() {
        let check = |client: Value, expect: &[&str]| {
            let mut errors = Vec::new();
            webhook_client(client.as_object().unwrap(), &Path::new("c"), &mut errors);
            assert_eq!(errors.iter().map(ToString::to_string).collect::<Vec<_>>(), expect, "{client}");
        };
        check(serde_json::json!({"url": "https://a.b:8443/x"}), &[]);
        check(serde_json::json!({}), &["c: Required value: exactly one of url or service is required"]);
        check(
            serde_json::json!({"url": "http://u@a/x?y#z"}),
            &[
                "c.url: Invalid value: \"http\": 'https' is the only allowed URL scheme; desired format: https://host[/path]",
                "c.url: Invalid value: \"u\": user information is not permitted in the URL",
                "c.url: Invalid value: \"z\": fragments are not permitted in the URL",
                "c.url: Invalid value: \"y\": query parameters are not permitted in the URL",
            ],
        );
        check(
            serde_json::json!({"service": {"name": "a", "namespace": "b", "path": "/x/y", "port": 443}}),
            &[],
        );
        check(
            serde_json::json!({"service": {"namespace": "b", "path": "x", "port": 0}}),
            &[
                "c.service.name: Required value",
                "c.service.port: Invalid value: 0: port is not valid: must be between 1 and 65535, inclusive",
                "c.service.path: Invalid value: \"x\": must start with a '/'",
                "c.service.path: Invalid value: \"x\": segment[0] may not be empty",
            ],
        );
    }
}
