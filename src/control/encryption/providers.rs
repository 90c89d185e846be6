//! Encrypts and decrypts a value with the providers of the resource that its key belongs to.

use api::Catalog;
use bytes::Bytes;
use parking_lot::RwLock;
use serve::config_file::FileError;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};
use tokio_util::sync::CancellationToken;

use crate::{
    Unreadable, config,
    metrics::Metrics,
    rule::{Rule, decrypt_identity},
    upstream,
};

/// Interval between status checks of the KMS plugins.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

/// The form of a stored value under encryption at rest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Form {
    /// Encrypted with the provider and key that new writes use.
    #[default]
    Current,
    /// Encrypted with another provider or key than new writes use.
    Outdated,
    /// The value cannot be decrypted, or is Kubernetes' and cannot be converted. Holds the reason.
    Unreadable(Arc<Unreadable>),
}

/// The providers of each resource.
pub struct Encryption {
    path: PathBuf,
    /// The store prefix, with a trailing slash.
    root: String,
    /// Group and plural of the built-in resources, by their prefix in the store.
    builtin: foldhash::HashMap<String, (String, String)>,
    rules: RwLock<Arc<[Rule]>>,
    metrics: Metrics,
}

impl Encryption {
    /// Reads the configuration file. `prefix` is the prefix of all keys in the store.
    ///
    /// # Errors
    /// When the file is unreadable or invalid.
    pub fn new(path: &Path, prefix: &str, metrics: Metrics) -> Result<Arc<Self>, FileError> {
        let by_prefix = |r: &Arc<api::Resource>| {
            (r.prefix.trim_matches('/').to_owned(), (r.group.clone(), r.plural.clone()))
        };
        Ok(Arc::new(Self {
            path: path.to_owned(),
            root: format!("{prefix}/"),
            builtin: Catalog::complete().iter().filter(|r| r.is_stored()).map(by_prefix).collect(),
            rules: RwLock::new(config::load(path)?.into()),
            metrics,
        }))
    }

    /// The configuration file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the providers with those of a configuration file.
    ///
    /// # Errors
    /// When the file is unreadable or invalid. The providers then stay as they are.
    pub fn reload(&self, path: &Path) -> Result<(), FileError> {
        let rules = config::load(path)?;
        *self.rules.write() = rules.into();
        Ok(())
    }

    /// Whether the configuration lists the resource that `key` belongs to.
    #[must_use]
    pub fn covers(&self, key: &str) -> bool {
        self.resource(key).is_some_and(|(group, plural)| self.rules().iter().any(|r| r.covers(group, plural)))
    }

    fn rules(&self) -> Arc<[Rule]> {
        self.rules.read().clone()
    }

    /// Polls the status of the KMS plugins until `stop`.
    pub async fn poll(self: Arc<Self>, stop: CancellationToken) {
        stop.run_until_cancelled(async {
            loop {
                for plugin in self.rules().iter().flat_map(Rule::plugins) {
                    plugin.poll().await;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        })
        .await;
    }

    /// The health of the KMS plugins.
    ///
    /// # Errors
    /// That of the first unhealthy plugin.
    pub fn health(&self) -> Result<(), String> {
        self.rules().iter().flat_map(Rule::plugins).try_for_each(|plugin| plugin.health())
    }

    /// The group and plural of the resource that a key belongs to. Custom resources are stored under
    /// `GROUP/PLURAL`.
    fn resource<'a>(&'a self, key: &'a str) -> Option<(&'a str, &'a str)> {
        let key = key.strip_prefix(&self.root)?;
        let (first, rest) = key.split_once('/')?;
        let second = rest.split_once('/').map(|(second, _)| second);
        let both = second.and_then(|second| self.builtin.get(&key[..first.len() + 1 + second.len()]));
        match both.or_else(|| self.builtin.get(first)) {
            Some((group, plural)) => Some((group.as_str(), plural.as_str())),
            None => second.filter(|_| first.contains('.')).map(|plural| (first, plural)),
        }
    }

    /// Encrypts the value for `key` if the key's resource is configured for encryption.
    ///
    /// # Errors
    /// When the provider fails.
    pub async fn encrypt(&self, key: &str, value: Bytes) -> Result<Bytes, String> {
        let Some((group, plural)) = self.resource(key) else { return Ok(value) };
        let rules = self.rules();
        let Some(rule) = rules.iter().find(|rule| rule.covers(group, plural)) else { return Ok(value) };
        let begun = Instant::now();
        let encrypted = Box::pin(rule.encrypt(key, &value)).await;
        self.metrics.record("to_storage", (group, plural), rule.prefix(), encrypted.is_ok(), begun.elapsed());
        encrypted.map_err(|why| format!("unable to transform key {key:?}: {why}"))
    }

    /// Decrypts a stored value in place, unless it is unreadable.
    pub(crate) async fn decrypt(&self, key: &str, value: &mut Bytes) -> Form {
        let Some((group, plural)) = self.resource(key) else { return Form::Current };
        let rules = self.rules();
        let begun = Instant::now();
        let (decrypted, prefix) = match rules.iter().find(|rule| rule.covers(group, plural)) {
            Some(rule) => (Box::pin(rule.decrypt(key, value)).await, rule.prefix_of(value)),
            None => (decrypt_identity(value), &b""[..]),
        };
        if !prefix.is_empty() || decrypted.is_err() {
            self.metrics.record("from_storage", (group, plural), prefix, decrypted.is_ok(), begun.elapsed());
        }
        match decrypted {
            Ok((plaintext, outdated)) => {
                *value = plaintext;
                if outdated { Form::Outdated } else { Form::Current }
            }
            Err(why) => Form::Unreadable(Unreadable::Encrypted(why).into()),
        }
    }
}

/// Decrypts a value from the store in place, and converts it if Kubernetes wrote it.
pub async fn read(encryption: Option<&Encryption>, key: &str, value: &mut Bytes) -> Form {
    let form = match encryption {
        Some(encryption) => encryption.decrypt(key, value).await,
        None => Form::Current,
    };
    match upstream::canonical(value) {
        Ok(None) => {}
        Ok(Some(json)) => *value = json,
        Err(why) => return Form::Unreadable(why.into()),
    }
    form
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_keys_map_to_resources() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let text = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n\
                    resources: [{resources: [secrets], providers: [identity: {}]}]";
        std::fs::write(file.path(), text).unwrap();
        let encryption = Encryption::new(file.path(), "/registry", Metrics::default()).unwrap();
        let check =
            |key: &str, expect: Option<(&str, &str)>| assert_eq!(encryption.resource(key), expect, "{key}");
        check("/registry/secrets/a/b", Some(("", "secrets")));
        check("/registry/events/a/b", Some(("", "events")));
        check("/registry/services/specs/a/b", Some(("", "services")));
        check("/registry/minions/w1", Some(("", "nodes")));
        check("/registry/deployments/a/b", Some(("apps", "deployments")));
        check("/registry/example.com/things/a/b", Some(("example.com", "things")));
        check("/registry/example.com/things/b", Some(("example.com", "things")));
        check("/registry/trireme/epochs/a/b", None);
        check("/registry/ranges/serviceips", None);
        check("/other/secrets/a/b", None);
    }
}
