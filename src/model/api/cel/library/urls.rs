//! URLs as Go's `ParseRequestURI` reads them: absolute ones, and absolute paths.

use std::collections::HashMap;

use cel::{
    Env,
    common::{
        types::{CelBool, CelList, CelMap, CelMapKey, CelString},
        value::Val,
    },
};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use super::{
    opaque::{Opaque, named},
    result::{Declared, Result, failed},
};

/// A URL in its parts, as they were written.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct UrlParts {
    scheme: String,
    /// With the port.
    host: String,
    path: String,
    query: String,
}

named!(UrlParts, "kubernetes.URL");

type Url = Opaque<UrlParts>;

/// Characters of a path that Go leaves as they are.
const PATH: &AsciiSet = &unreserved().remove(b'$').remove(b'&').remove(b'+').remove(b',').remove(b'/');
const fn unreserved() -> AsciiSet {
    NON_ALPHANUMERIC
        .remove(b'-')
        .remove(b'_')
        .remove(b'.')
        .remove(b'~')
        .remove(b':')
        .remove(b';')
        .remove(b'=')
        .remove(b'@')
}

pub(super) fn declare(environment: &mut Env) -> Declared {
    cel::add_overload!(environment, fn url: (CelString) -> Result<Url>)?;
    cel::add_overload!(environment, fn is_url: (CelString) -> CelBool, name = "isURL")?;
    cel::add_member_overload!(environment, fn get_scheme: (Url) -> CelString)?;
    cel::add_member_overload!(environment, fn get_host: (Url) -> CelString)?;
    cel::add_member_overload!(environment, fn get_hostname: (Url) -> CelString)?;
    cel::add_member_overload!(environment, fn get_port: (Url) -> CelString)?;
    cel::add_member_overload!(environment, fn get_escaped_path: (Url) -> CelString)?;
    cel::add_member_overload!(environment, fn get_query: (Url) -> CelMap)
}

/// The scheme, if there is one, and what follows it.
fn scheme(text: &str) -> std::result::Result<(&str, &str), &'static str> {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '+' | '-' | '.'));
    match end {
        Some(0) if text.starts_with(':') => Err("missing protocol scheme"),
        Some(end) if text[end..].starts_with(':') && text.starts_with(|c: char| c.is_ascii_alphabetic()) => {
            Ok((&text[..end], &text[end + 1..]))
        }
        _ => Ok(("", text)),
    }
}

/// Whether every percent sign starts an escaped byte.
fn is_escaped(text: &str) -> bool {
    text.split('%')
        .skip(1)
        .all(|part| part.as_bytes().get(..2).is_some_and(|hex| hex.iter().all(u8::is_ascii_hexdigit)))
}

fn is_host(host: &str) -> bool {
    let (name, port) = match host.strip_prefix('[') {
        Some(rest) => match rest.split_once(']') {
            Some(parts) => parts,
            None => return false,
        },
        None => host.rfind(':').map_or((host, ""), |at| host.split_at(at)),
    };
    let port =
        port.is_empty() || port.strip_prefix(':').is_some_and(|p| p.bytes().all(|b| b.is_ascii_digit()));
    port && !name.contains([' ', '"', '<', '>', '\\', '^', '`', '{', '|', '}']) && is_escaped(name)
}

impl UrlParts {
    pub(super) fn parse(text: &str) -> std::result::Result<Self, String> {
        let failed = |why: &str| format!("parse {text:?}: {why}");
        if text.is_empty() {
            return Err(failed("empty url"));
        }
        if text.contains(|c: char| c.is_ascii_control()) {
            return Err(format!("parse {text:?}: net/url: invalid control character in URL"));
        }
        let (scheme, rest) = scheme(text).map_err(failed)?;
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let mut url = Self { scheme: scheme.to_lowercase(), query: query.to_owned(), ..Self::default() };
        if !rest.starts_with('/') {
            return if scheme.is_empty() && rest != "*" {
                Err(failed("invalid URI for request"))
            } else {
                Ok(url)
            };
        }
        let authority = rest.strip_prefix("//").filter(|_| !scheme.is_empty());
        let path = match authority {
            Some(authority) => {
                let (authority, path) = authority.split_at(authority.find('/').unwrap_or(authority.len()));
                authority.rsplit('@').next().unwrap_or_default().clone_into(&mut url.host);
                path
            }
            None => rest,
        };
        if !is_host(&url.host) {
            return Err(failed("invalid host"));
        }
        if !is_escaped(path) {
            let escapes = path.split('%').skip(1).map(|part| part.chars().take(2).collect::<String>());
            let wrong = escapes.map(|part| format!("%{part}")).find(|part| !is_escaped(part));
            let wrong = wrong.unwrap_or_default();
            return Err(failed(&format!("invalid URL escape {wrong:?}")));
        }
        path.clone_into(&mut url.path);
        Ok(url)
    }
}

fn url(text: &CelString<'_>) -> Result<Url> {
    UrlParts::parse(text.inner())
        .map(Opaque)
        .map_err(|why| failed("url", format!("URL parse error during conversion from string: {why}")))
}

fn is_url(text: &CelString<'_>) -> CelBool {
    UrlParts::parse(text.inner()).is_ok().into()
}

fn get_scheme(url: &Url) -> CelString<'static> {
    url.0.scheme.clone().into()
}

fn get_host(url: &Url) -> CelString<'static> {
    url.0.host.clone().into()
}

/// The host and its port; IPv6 addresses without their brackets.
fn host_and_port(host: &str) -> (&str, &str) {
    let at = host.rfind(':').filter(|at| !host[*at..].contains(']')).unwrap_or(host.len());
    let (name, port) = host.split_at(at);
    let name = name.strip_prefix('[').and_then(|name| name.strip_suffix(']')).unwrap_or(name);
    (name, port.trim_start_matches(':'))
}

fn get_hostname(url: &Url) -> CelString<'static> {
    host_and_port(&url.0.host).0.to_owned().into()
}

fn get_port(url: &Url) -> CelString<'static> {
    host_and_port(&url.0.host).1.to_owned().into()
}

fn get_escaped_path(url: &Url) -> CelString<'static> {
    let path = url.0.path.as_str();
    let plain = |c: char| c.is_ascii_alphanumeric() || "-_.~!$&'()*+,;=:@[]%/".contains(c);
    if path.chars().all(plain) {
        return path.to_owned().into();
    }
    let decoded = percent_decode_str(path).decode_utf8_lossy().into_owned();
    utf8_percent_encode(&decoded, PATH).to_string().into()
}

fn get_query(url: &Url) -> CelMap<'static> {
    let mut query: HashMap<String, Vec<Box<dyn Val>>> = HashMap::new();
    let decode = |text: &str| {
        let text = text.replace('+', " ");
        is_escaped(&text).then(|| percent_decode_str(&text).decode_utf8_lossy().into_owned())
    };
    for part in url.0.query.split('&').filter(|part| !part.is_empty() && !part.contains(';')) {
        let (key, value) = part.split_once('=').unwrap_or((part, ""));
        if let (Some(key), Some(value)) = (decode(key), decode(value)) {
            query.entry(key).or_default().push(Box::new(CelString::from(value)));
        }
    }
    let entries = query.into_iter().map(|(key, values)| {
        let values: Box<dyn Val> = Box::new(CelList::from(values));
        (CelMapKey::from(key), values)
    });
    entries.collect::<HashMap<_, _>>().into()
}
