//! One entry of the EncryptionConfiguration: the resources it matches and its providers. The first provider
//! encrypts; all of them can decrypt.

use crate::{cipher::Cipher, kms::Plugin};
use bytes::Bytes;
use std::sync::Arc;

/// The first bytes of an encrypted value.
pub const ENCRYPTED_PREFIX: &[u8] = b"k8s:enc:";

/// A resource pattern: one resource, all of a group (`*.apps`, `*.` for the core group), or all resources
/// (`*.*`).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pattern {
    plural: String,
    group: String,
}

impl Pattern {
    pub(crate) fn parse(text: &str) -> Result<Self, &'static str> {
        let (plural, group) = text.split_once('.').unwrap_or((text, ""));
        if plural == "*" && !text.contains('.') {
            return Err("use '*.' for all resources of the core group, '*.*' for all resources");
        }
        if plural.is_empty()
            || text.contains('/')
            || (group.contains('*') && text != "*.*")
            || (plural != "*" && plural.contains('*'))
        {
            return Err("must be RESOURCE, RESOURCE.GROUP, '*.GROUP', '*.' or '*.*'");
        }
        if text.to_lowercase() != text {
            return Err("must be lower case");
        }
        Ok(Self { plural: plural.to_owned(), group: group.to_owned() })
    }

    fn covers(&self, group: &str, plural: &str) -> bool {
        (self.plural == "*" || self.plural == plural) && (self.group == "*" || self.group == group)
    }

    pub(crate) fn overlaps(&self, other: &Self) -> bool {
        self.covers(&other.group, &other.plural) || other.covers(&self.group, &self.plural)
    }
}

/// A provider with one key.
pub(crate) enum Transformer {
    /// No encryption.
    Identity,
    /// A locally configured key: the prefix of its values, and the cipher.
    Local(Box<[u8]>, Cipher),
    /// A key management service.
    Kms(Arc<Plugin>),
}

/// An entry of the configuration.
pub(crate) struct Rule {
    pub(crate) resources: Vec<Pattern>,
    pub(crate) transformers: Vec<Transformer>,
}

/// A decrypted value, and whether it is outdated (the current configuration would store it differently).
pub(crate) type Decrypted = (Bytes, bool);

impl Transformer {
    /// The prefix of the provider's values.
    pub(crate) fn prefix(&self) -> &[u8] {
        match self {
            Self::Identity => b"",
            Self::Local(prefix, _) => prefix,
            Self::Kms(plugin) => plugin.prefix(),
        }
    }

    async fn encrypt(&self, key: &[u8], value: &Bytes) -> Result<Bytes, String> {
        let encrypted = match self {
            Self::Identity => return Ok(value.clone()),
            Self::Local(_, cipher) => cipher.encrypt(key, value)?,
            Self::Kms(plugin) => plugin.encrypt(key, value).await?,
        };
        Ok([self.prefix(), &encrypted].concat().into())
    }

    /// Decrypts the part of a value after the prefix.
    async fn decrypt(&self, key: &[u8], value: &Bytes) -> Result<Decrypted, String> {
        let rest = &value[self.prefix().len()..];
        match self {
            Self::Identity => decrypt_identity(value),
            Self::Local(_, cipher) => Ok((cipher.decrypt(key, rest)?.into(), false)),
            Self::Kms(plugin) => plugin.decrypt(key, rest).await,
        }
    }
}

impl Rule {
    pub(crate) fn plugins(&self) -> impl Iterator<Item = &Arc<Plugin>> {
        self.transformers.iter().filter_map(|transformer| match transformer {
            Transformer::Kms(plugin) => Some(plugin),
            _ => None,
        })
    }

    pub(crate) fn covers(&self, group: &str, plural: &str) -> bool {
        self.resources.iter().any(|pattern| pattern.covers(group, plural))
    }

    /// The prefix of new values.
    pub(crate) fn prefix(&self) -> &[u8] {
        self.transformers.first().map_or(b"", Transformer::prefix)
    }

    /// The provider prefix of a stored value; empty if no provider's prefix matches.
    pub(crate) fn prefix_of(&self, value: &[u8]) -> &[u8] {
        let prefixes = self.transformers.iter().map(Transformer::prefix);
        prefixes
            .filter(|prefix| value.starts_with(prefix))
            .max_by_key(|prefix| prefix.len())
            .unwrap_or_default()
    }

    /// Encrypts a value with the first provider.
    pub(crate) async fn encrypt(&self, key: &str, value: &Bytes) -> Result<Bytes, String> {
        match self.transformers.first() {
            Some(first) => first.encrypt(key.as_bytes(), value).await,
            None => Ok(value.clone()),
        }
    }

    /// Decrypts a value with the first provider that succeeds.
    pub(crate) async fn decrypt(&self, key: &str, value: &Bytes) -> Result<Decrypted, String> {
        let mut failure = None;
        for (index, transformer) in self.transformers.iter().enumerate() {
            if !value.starts_with(transformer.prefix()) {
                continue;
            }
            match transformer.decrypt(key.as_bytes(), value).await {
                Ok((value, outdated)) => return Ok((value, outdated || index > 0)),
                Err(why) => failure = failure.or(Some(why)),
            }
        }
        Err(failure.unwrap_or_else(|| "no matching prefix found".into()))
    }
}

/// Names the provider and the key in the prefix of an encrypted value; `None` if it is not encrypted.
pub(crate) fn describe_provider(value: &[u8]) -> Option<String> {
    let mut parts =
        value.strip_prefix(ENCRYPTED_PREFIX)?.splitn(4, |byte| *byte == b':').map(String::from_utf8_lossy);
    let (provider, key) = (parts.next().unwrap_or_default(), parts.nth(1).unwrap_or_default());
    Some(format!("the provider {} with the key {key:?}", provider.escape_debug()))
}

/// Reads an unencrypted value. Fails if the value is encrypted.
pub(crate) fn decrypt_identity(value: &Bytes) -> Result<Decrypted, String> {
    if value.starts_with(ENCRYPTED_PREFIX) {
        Err("identity transformer tried to read encrypted data".into())
    } else {
        Ok((value.clone(), false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns() {
        let check = |pattern: &str, yes: &[(&str, &str)], no: &[(&str, &str)]| {
            let parsed = Pattern::parse(pattern).unwrap();
            for (resources, expect) in [(yes, true), (no, false)] {
                for (group, plural) in resources {
                    assert_eq!(parsed.covers(group, plural), expect, "{pattern}: {plural}.{group}");
                }
            }
        };
        let (secrets, deployments, things) = (("", "secrets"), ("apps", "deployments"), ("a.b", "things"));
        check("secrets", &[secrets], &[deployments, ("apps", "secrets"), ("", "pods")]);
        check("things.a.b", &[things], &[("b", "things"), secrets]);
        check("*.", &[secrets, ("", "pods")], &[deployments]);
        check("*.a.b", &[things], &[secrets, deployments]);
        check("*.*", &[secrets, deployments, things], &[]);
        for wrong in ["*", "", ".apps", "se*", "a.*", "secrets/status", "Secrets"] {
            assert!(Pattern::parse(wrong).is_err(), "{wrong}");
        }
    }

    #[tokio::test]
    async fn the_first_provider_encrypts_and_all_providers_decrypt() {
        let local = |name: &str, key: u8| {
            Transformer::Local(
                format!("k8s:enc:aesgcm:v1:{name}:").as_bytes().into(),
                Cipher::aesgcm(&[key; 32]).unwrap(),
            )
        };
        let rule = |transformers| Rule { resources: Vec::new(), transformers };
        let (key, value) = ("/registry/secrets/a/b", Bytes::from_static(b"{}"));
        let plain = rule(vec![Transformer::Identity]);
        let old = rule(vec![local("one", 1), Transformer::Identity]);
        let new = rule(vec![local("two", 2), local("one", 1)]);
        let stored = old.encrypt(key, &value).await.unwrap();
        assert!(stored.starts_with(b"k8s:enc:aesgcm:v1:one:"));
        let read = async |rule: &Rule, stored: &Bytes| rule.decrypt(key, stored).await;
        assert_eq!(read(&old, &stored).await, Ok((value.clone(), false)));
        assert_eq!(read(&new, &stored).await, Ok((value.clone(), true)), "an older key");
        assert_eq!(read(&old, &value).await, Ok((value.clone(), true)), "not encrypted yet");
        assert_eq!(read(&new, &value).await, Err("no matching prefix found".into()));
        let encrypted = Err("identity transformer tried to read encrypted data".into());
        assert_eq!(read(&plain, &stored).await, encrypted);
        assert_eq!(decrypt_identity(&stored), encrypted);
        let other = rule(vec![local("one", 3)]);
        assert_eq!(read(&other, &stored).await, Err("cipher: message authentication failed".into()));
    }
}
