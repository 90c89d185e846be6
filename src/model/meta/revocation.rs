//! Revoked credentials. Commands add to the list, and every API server enforces it.
//!
//! Invariant: an entry only ever revokes more, so copies of the list can be merged in any order.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// The name of the list's ConfigMap in kube-system.
pub const CONFIG_MAP: &str = "trireme-revocations";
/// The key of a bootstrap token's Secret that restricts the token to one node, which may be running.
pub const TOKEN_NODE_KEY: &str = "node-name";
/// The seconds by which signers set a certificate's start back, for hosts whose clocks are behind.
pub const BACKDATE_SECONDS: u64 = 300;
/// The key of a SubjectAccessReview's `extra` that has the subject's client certificate, as [`Credential::to_extra`].
pub const CERTIFICATE_EXTRA: &str = "authentication.trireme.io/certificate";

/// The keys of the ConfigMap. Each line of a value has a time, a space and a name.
const USERS: &str = "users";
const CERTIFICATES: &str = "certificates";
const TOKENS: &str = "tokens";

/// A client certificate, or the token of a pod.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Credential {
    /// The user to whom it was issued. For a pod's token, this is the user of its node.
    pub holder: String,
    /// The time of issue, in Unix seconds.
    pub issued: i64,
    /// The SHA-256 of a certificate's signed part, in hexadecimal digits; empty for a token.
    pub hash: String,
}

impl Credential {
    /// A client certificate.
    #[must_use]
    pub fn certificate(user: &str, not_before: i64, hash: &[u8; 32]) -> Self {
        let issued = not_before.saturating_add_unsigned(BACKDATE_SECONDS);
        Self { holder: user.into(), issued, hash: hex::encode(hash) }
    }

    /// The values of [`CERTIFICATE_EXTRA`].
    #[must_use]
    pub fn to_extra(&self) -> Vec<String> {
        vec![self.hash.clone(), self.issued.to_string()]
    }

    /// Reads the values of [`CERTIFICATE_EXTRA`].
    #[must_use]
    pub fn from_extra(user: &str, values: &[String]) -> Option<Self> {
        let [hash, issued] = values else { return None };
        Some(Self { holder: user.into(), issued: issued.parse().ok()?, hash: hash.clone() })
    }
}

/// The copy of the list in a master's file, which outlasts a restore.
#[derive(Default, Deserialize, Serialize)]
pub struct LocalCopy {
    /// The UID of the namespace kube-system, because a host may be restored from another cluster's backup.
    pub cluster: String,
    /// The ConfigMap's data.
    pub data: BTreeMap<String, String>,
}

/// The list of revoked credentials.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Revocations {
    /// For each user, the time up to which all of their credentials are revoked.
    pub users: BTreeMap<String, Timestamp>,
    /// The hashes of single certificates, each with the time of its revocation.
    pub certificates: BTreeMap<String, Timestamp>,
    /// The same for the UIDs of join tokens' Secrets. A restore keeps a UID; a token that is activated again gets another.
    pub tokens: BTreeMap<String, Timestamp>,
}

impl Revocations {
    /// Reads the ConfigMap's data. A damaged line does not affect the others.
    #[must_use]
    pub fn from_data(data: &BTreeMap<String, String>) -> Self {
        let entry = |line: &str| {
            let (time, name) = line.split_once(' ')?;
            Some((name.to_owned(), time.parse().ok()?))
        };
        let entries =
            |key| data.get(key).into_iter().flat_map(|text| text.lines()).filter_map(entry).collect();
        Self { users: entries(USERS), certificates: entries(CERTIFICATES), tokens: entries(TOKENS) }
    }

    /// The ConfigMap's data.
    #[must_use]
    pub fn to_data(&self) -> BTreeMap<String, String> {
        let lines = |entries: &BTreeMap<String, Timestamp>| {
            entries.iter().map(|(name, time)| format!("{time:.0} {name}\n")).collect()
        };
        let parts = [(USERS, &self.users), (CERTIFICATES, &self.certificates), (TOKENS, &self.tokens)];
        parts.map(|(key, entries)| (key.into(), lines(entries))).into()
    }

    /// Adds the entries of another list.
    pub fn merge(&mut self, other: &Self) {
        for (own, others) in [
            (&mut self.users, &other.users),
            (&mut self.certificates, &other.certificates),
            (&mut self.tokens, &other.tokens),
        ] {
            for (name, time) in others {
                let latest = own.entry(name.clone()).or_insert(*time);
                *latest = (*latest).max(*time);
            }
        }
    }

    /// Whether the credential is revoked.
    #[must_use]
    pub fn contains(&self, credential: &Credential) -> bool {
        self.users.get(&credential.holder).is_some_and(|until| credential.issued <= until.as_second())
            || !credential.hash.is_empty() && self.certificates.contains_key(&credential.hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(users: &str, certificates: &str) -> Revocations {
        Revocations::from_data(
            &[("users".into(), users.into()), ("certificates".into(), certificates.into())].into(),
        )
    }

    #[test]
    fn a_revoked_user_can_get_a_new_certificate() {
        let certificates = format!("1970-01-01T00:00:01Z {}\n", "07".repeat(32));
        let revoked = list("damaged\n1970-01-01T01:00:00Z Ada L\r\n", &certificates);
        let check = |user, not_before, byte| {
            revoked.contains(&Credential::certificate(user, not_before, &[byte; 32]))
        };
        assert!(check("Ada L", 3300, 0) && check("bob", 9000, 7));
        assert!(!check("Ada L", 3301, 0) && !check("Ada", 0, 0));
    }

    #[test]
    fn a_merge_keeps_the_later_time() {
        let mut merged = list("2026-01-02T00:00:00Z a\n2026-01-01T00:00:00Z b\n", "");
        merged.merge(&list("2026-01-01T00:00:00Z a\n2026-01-03T00:00:00.9Z b\n", ""));
        assert_eq!(merged.to_data()["users"], "2026-01-02T00:00:00Z a\n2026-01-03T00:00:00Z b\n");
    }
}
