//! The default pull policy of an image, which depends on the form of its reference.

/// The default `imagePullPolicy`: `Always` if the image has the tag `latest`, or neither tag nor digest,
/// because such a name may later refer to a different image. A malformed reference gets `IfNotPresent`.
pub fn pull_policy(image: &str) -> &'static str {
    let (named, digest) =
        image.split_once('@').map_or((image, None), |(named, digest)| (named, Some(digest)));
    let tagged = named.rsplit_once(':').filter(|(_, tag)| !tag.contains('/'));
    let (name, may_change) = tagged.map_or((named, digest.is_none()), |(name, tag)| (name, tag == "latest"));
    let is_id = is_hex(image, 64);
    if may_change && !is_id && is_name(name) && digest.is_none_or(is_digest) {
        "Always"
    } else {
        "IfNotPresent"
    }
}

fn is_hex(text: &str, length: usize) -> bool {
    text.len() == length && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
}

fn is_digest(digest: &str) -> bool {
    let forms = [("sha256:", 64), ("sha384:", 96), ("sha512:", 128)];
    forms.into_iter().any(|(start, length)| digest.strip_prefix(start).is_some_and(|hex| is_hex(hex, length)))
}

/// Whether a text is a repository, with or without a registry.
fn is_name(name: &str) -> bool {
    const MAX_LENGTH: usize = 255;
    let (path, implied) = match name.split_once('/') {
        Some((registry, path)) if is_registry(registry) => (path, ""),
        Some(_) => (name, ""),
        None => (name, "library/"),
    };
    implied.len() + path.len() <= MAX_LENGTH && path.split('/').all(is_component)
}

fn is_registry(text: &str) -> bool {
    let is_port = |port: &str| !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit());
    let host = text.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(text, |(host, _)| host);
    let is_label = |label: &str| {
        !label.is_empty()
            && label.trim_matches('-') == label
            && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
    };
    match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => host.split('.').all(is_label),
    }
}

/// Whether a text is lowercase letters and digits, joined by `.`, `_`, `__` or dashes.
fn is_component(text: &str) -> bool {
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let joins = |between: &str| matches!(between, "." | "_" | "__") || between.bytes().all(|b| b == b'-');
    text.starts_with(plain) && text.ends_with(plain) && text.split(plain).all(joins)
}
