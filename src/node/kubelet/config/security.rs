//! The settings that restrict the kubelet's API: TLS, and how long reviews are cached.
//!
//! An existing node may have any value of them. So an invalid one counts as a setting without effect, which a node
//! that already had it tolerates.

use std::time::Duration;

use client::ReviewTtls;
use serde::Deserialize;
use serde_json::Value;
use serve::crypto::Restrictions;

/// Longer times are invalid, so that an expiry cannot overflow.
const MAX_TTL: Duration = Duration::from_hours(365 * 24);

#[derive(Debug, Default)]
pub(super) struct Security {
    pub(super) tls: Restrictions,
    pub(super) ttls: ReviewTtls,
    /// The settings whose value is invalid, each with what is expected.
    pub(super) invalid: Vec<(&'static str, &'static str)>,
}

impl Security {
    /// Reads the settings from the merged files.
    pub(super) fn new(file: &Value) -> Self {
        let mut reader = Reader { file, invalid: Vec::new() };
        let tls = Restrictions {
            requires_tls13: reader
                .get("tlsMinVersion", "Expected VersionTLS12 or VersionTLS13", requires_tls13)
                .unwrap_or(false),
            cipher_suites: reader
                .get("tlsCipherSuites", "Expected a list of names that begin with TLS_", cipher_suites)
                .unwrap_or_default(),
            groups: reader
                .get("tlsCurvePreferences", "Expected a list with one of 23, 24, 29 and 4588", groups)
                .unwrap_or_default(),
        };
        let mut read_ttl =
            |path| reader.get(path, "Expected a duration such as 30s", ttl).filter(|time| !time.is_zero());
        let usual = ReviewTtls::default();
        let ttls = ReviewTtls {
            token: read_ttl("authentication.webhook.cacheTTL").unwrap_or(usual.token),
            allowed: read_ttl("authorization.webhook.cacheAuthorizedTTL").unwrap_or(usual.allowed),
            denied: read_ttl("authorization.webhook.cacheUnauthorizedTTL").unwrap_or(usual.denied),
        };
        Self { tls, ttls, invalid: reader.invalid }
    }
}

struct Reader<'a> {
    file: &'a Value,
    invalid: Vec<(&'static str, &'static str)>,
}

impl Reader<'_> {
    /// A setting's value; `None` if it is unset or invalid.
    fn get<T>(
        &mut self,
        path: &'static str,
        expected: &'static str,
        parse: fn(&Value) -> Option<T>,
    ) -> Option<T> {
        let value = path.split('.').fold(self.file, |parent, key| &parent[key]);
        if value.is_null() {
            return None;
        }
        let parsed = parse(value);
        if parsed.is_none() {
            self.invalid.push((path, expected));
        }
        parsed
    }
}

fn requires_tls13(value: &Value) -> Option<bool> {
    match value.as_str()? {
        "VersionTLS10" | "VersionTLS11" | "VersionTLS12" => Some(false),
        "VersionTLS13" => Some(true),
        _ => None,
    }
}

fn cipher_suites(value: &Value) -> Option<Vec<String>> {
    let names = Vec::<String>::deserialize(value).ok()?;
    names.iter().all(|name| name.starts_with("TLS_")).then_some(names)
}

fn groups(value: &Value) -> Option<Vec<u16>> {
    let only = Restrictions { groups: Vec::deserialize(value).ok()?, ..Restrictions::default() };
    only.server().is_ok().then_some(only.groups)
}

fn ttl(value: &Value) -> Option<Duration> {
    serve::flags::duration(value.as_str()?).ok().filter(|time| *time <= MAX_TTL)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Security {
        Security::new(&serde_saphyr::from_str(text).unwrap())
    }

    #[test]
    fn settings_take_effect() {
        let found = read(
            "{tlsMinVersion: VersionTLS13, tlsCipherSuites: [TLS_A], tlsCurvePreferences: [29], \
             authentication: {webhook: {cacheTTL: 1s}}, \
             authorization: {webhook: {cacheAuthorizedTTL: 2s, cacheUnauthorizedTTL: 0s}}}",
        );
        let [token, allowed, denied] = [1, 2, 10].map(Duration::from_secs);
        assert_eq!(
            found.tls,
            Restrictions { requires_tls13: true, cipher_suites: vec!["TLS_A".into()], groups: vec![29] }
        );
        assert_eq!((found.ttls, found.invalid), (ReviewTtls { token, allowed, denied }, Vec::new()));
    }

    #[test]
    fn invalid_values_are_named_and_restrict_nothing() {
        for (text, expect) in [
            ("tlsMinVersion: 1.3", "tlsMinVersion"),
            ("tlsCipherSuites: TLS_A,TLS_B", "tlsCipherSuites"),
            ("tlsCurvePreferences: [25]", "tlsCurvePreferences"),
            ("authentication: {webhook: {cacheTTL: soon}}", "authentication.webhook.cacheTTL"),
        ] {
            let found = read(text);
            assert_eq!(Vec::from_iter(found.invalid.iter().map(|(path, _)| *path)), [expect]);
            assert_eq!((found.tls, found.ttls), (Restrictions::default(), ReviewTtls::default()));
        }
    }
}
