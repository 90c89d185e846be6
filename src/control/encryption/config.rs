//! Parses the EncryptionConfiguration: which resources are encrypted by which providers. Errors never contain
//! a key.

use crate::{
    cipher::Cipher,
    kms::Plugin,
    rule::{Pattern, Rule, Transformer},
};
use api::meta::field::{FieldError, Path};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde::Deserialize;
use serde_json::Value;
use serve::config_file::{FileError, FileKind, fields};
use std::{collections::BTreeSet, sync::Arc, time::Duration};
use tonic::transport::Endpoint;

const FILE: FileKind = FileKind {
    flag: "encryption-provider-config",
    versions: &["apiserver.config.k8s.io/v1"],
    name: "EncryptionConfiguration",
};

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Document {
    resources: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Entry {
    resources: Vec<String>,
    providers: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Provider {
    aesgcm: Option<Keys>,
    aescbc: Option<Keys>,
    secretbox: Option<Keys>,
    identity: Option<Identity>,
    kms: Option<Kms>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Identity {}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Keys {
    keys: Vec<Key>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Key {
    name: String,
    secret: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Kms {
    api_version: String,
    name: String,
    endpoint: String,
    timeout: Option<String>,
    /// The field `cachesize`, which only version v1 has.
    #[serde(rename = "cachesize")]
    _cache_size: Option<i64>,
}

/// Creates a cipher from a key; `None` if the key has the wrong length.
type NewCipher = fn(&[u8]) -> Option<Cipher>;

/// Reads a configuration file.
pub(crate) fn load(path: &std::path::Path) -> Result<Vec<Rule>, FileError> {
    FILE.load(path, parse)
}

pub(crate) fn parse(text: &str) -> Result<Vec<Rule>, String> {
    let head: Document = FILE.parse(text)?;
    let path = Path::new("resources");
    if head.resources.is_empty() {
        return Err(FieldError::required(&path, "at least one element is required").to_string());
    }
    let entries = head.resources.into_iter().enumerate();
    entries.map(|(index, entry)| rule(&path.index(index), entry)).collect()
}

fn rule(path: &Path, entry: Value) -> Result<Rule, String> {
    let entry: Entry = fields(entry).map_err(|error| format!("{}: {error}", path.as_str()))?;
    let missing = |field: &str| {
        Err(FieldError::required(&path.child(field), "at least one element is required").to_string())
    };
    if entry.resources.is_empty() {
        return missing("resources");
    }
    if entry.providers.is_empty() {
        return missing("providers");
    }
    let mut resources = Vec::new();
    for (index, name) in entry.resources.iter().enumerate() {
        let path = path.child("resources").index(index);
        let pattern =
            Pattern::parse(name).map_err(|why| FieldError::invalid(&path, name.as_str(), why).to_string())?;
        if resources.iter().any(|other: &Pattern| other.overlaps(&pattern)) {
            let why = "overlaps with another resource of the same list";
            return Err(FieldError::invalid(&path, name.as_str(), why).to_string());
        }
        resources.push(pattern);
    }
    let mut transformers = Vec::new();
    for (index, value) in entry.providers.into_iter().enumerate() {
        let path = path.child("providers").index(index);
        let provider: Provider = fields(value).map_err(|error| format!("{}: {error}", path.as_str()))?;
        transformers.extend(provider.transformers(&path).map_err(|error| error.to_string())?);
    }
    Ok(Rule { resources, transformers })
}

impl Provider {
    fn transformers(self, path: &Path) -> Result<Vec<Transformer>, FieldError> {
        let local: [(&str, Option<Keys>, NewCipher, &str); 3] = [
            ("aesgcm", self.aesgcm, Cipher::aesgcm, "16, 24 or 32"),
            ("aescbc", self.aescbc, Cipher::aescbc, "16, 24 or 32"),
            ("secretbox", self.secretbox, Cipher::secretbox, "32"),
        ];
        let mut found = Vec::new();
        for (name, keys, new_cipher, lengths) in local {
            found.extend(
                keys.map(|keys| keys.transformers(name, new_cipher, lengths, &path.child(name)))
                    .transpose()?,
            );
        }
        found.extend(self.identity.map(|_| vec![Transformer::Identity]));
        found.extend(
            self.kms.map(|kms| kms.transformer(&path.child("kms"))).transpose()?.map(|kms| vec![kms]),
        );
        match found.len() {
            1 => Ok(found.remove(0)),
            0 => Err(FieldError::required(
                path,
                "one of aesgcm, aescbc, secretbox, kms and identity is required",
            )),
            _ => Err(FieldError::forbidden(
                path,
                "more than one provider specified in a single element, should split into different list elements",
            )),
        }
    }
}

impl Keys {
    fn transformers(
        self,
        provider: &str,
        new_cipher: NewCipher,
        lengths: &str,
        path: &Path,
    ) -> Result<Vec<Transformer>, FieldError> {
        if self.keys.is_empty() {
            return Err(FieldError::required(&path.child("keys"), "at least one element is required"));
        }
        let mut names = BTreeSet::new();
        let mut found = Vec::new();
        for (index, key) in self.keys.into_iter().enumerate() {
            let path = path.child("keys").index(index);
            validate_name(&path, &key.name)?;
            if !names.insert(key.name.clone()) {
                return Err(FieldError::duplicate(&path.child("name"), key.name));
            }
            let refuse = |why: String| FieldError::invalid(&path.child("secret"), "REDACTED", why);
            if key.secret.is_empty() {
                return Err(FieldError::required(&path.child("secret"), ""));
            }
            let secret = BASE64_STANDARD
                .decode(key.secret.trim())
                .map_err(|_| refuse("secret must be base64 encoded".into()))?;
            let cipher = new_cipher(&secret).ok_or_else(|| {
                refuse(format!(
                    "secret is not of the expected length, got {}, expected {lengths} bytes",
                    secret.len()
                ))
            })?;
            found.push(Transformer::Local(
                format!("k8s:enc:{provider}:v1:{}:", key.name).into_bytes().into(),
                cipher,
            ));
        }
        Ok(found)
    }
}

/// Validates the name of a key or plugin. It must not contain a colon, which ends the name in stored values.
fn validate_name(path: &Path, name: &str) -> Result<(), FieldError> {
    match name {
        "" => Err(FieldError::required(&path.child("name"), "")),
        name if name.contains(':') => {
            Err(FieldError::invalid(&path.child("name"), name, "must not contain a colon"))
        }
        _ => Ok(()),
    }
}

impl Kms {
    fn transformer(self, path: &Path) -> Result<Transformer, FieldError> {
        validate_name(path, &self.name)?;
        if self.api_version != "v2" {
            let version = if self.api_version.is_empty() { "v1" } else { &self.api_version };
            return Err(FieldError::not_supported(&path.child("apiVersion"), version, &["v2"]));
        }
        let endpoint = Some(self.endpoint.clone()).filter(|endpoint| endpoint.starts_with("unix:///"));
        let endpoint = endpoint.and_then(|endpoint| Endpoint::from_shared(endpoint).ok());
        let endpoint = endpoint.ok_or_else(|| {
            FieldError::invalid(
                &path.child("endpoint"),
                self.endpoint.as_str(),
                "must be a unix socket, for example unix:///run/kms.sock",
            )
        })?;
        let text = self.timeout.as_deref().unwrap_or("3s");
        let timeout = serve::flags::duration(text).ok().filter(|timeout| *timeout > Duration::ZERO);
        let timeout = timeout.ok_or_else(|| {
            FieldError::invalid(&path.child("timeout"), text, "should be a positive duration, for example 3s")
        })?;
        Ok(Transformer::Kms(Arc::new(Plugin::new(&self.name, endpoint, timeout))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(entries: &str) -> Result<Vec<Rule>, String> {
        parse(&format!("apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n{entries}"))
    }

    #[tokio::test]
    async fn all_providers_are_known() {
        let secret = BASE64_STANDARD.encode([7; 32]);
        let key = |name: &str| format!("{{name: {name}, secret: {secret}}}");
        let rules = config(&format!(
            "resources:\n- resources: [secrets, '*.apps']\n  providers:\n  - secretbox: {{keys: [{}, {}]}}\n  - aesgcm: {{keys: [{}]}}\n  - aescbc: {{keys: [{}]}}\n  - kms: {{apiVersion: v2, name: vault, endpoint: 'unix:///run/kms.sock', timeout: 5s}}\n  - identity: {{}}\n- resources: ['*.*']\n  providers: [identity: {{}}]\n",
            key("new"),
            key("old"),
            key("a"),
            key("b")
        ));
        let rules = rules.unwrap();
        let prefixes: Vec<_> =
            rules[0].transformers.iter().map(|t| String::from_utf8_lossy(t.prefix()).into_owned()).collect();
        assert_eq!(
            prefixes,
            [
                "k8s:enc:secretbox:v1:new:",
                "k8s:enc:secretbox:v1:old:",
                "k8s:enc:aesgcm:v1:a:",
                "k8s:enc:aescbc:v1:b:",
                "k8s:enc:kms:v2:vault:",
                ""
            ]
        );
    }

    #[test]
    fn mistakes_are_named() {
        let check = |entries: &str, expect: &str| {
            let found = config(entries).map(|_| ()).unwrap_err();
            assert_eq!(found, expect, "{entries}");
        };
        let provider = |provider: &str, expect: &str| {
            let entries = format!("resources: [{{resources: [secrets], providers: [{{{provider}}}]}}]");
            check(&entries, &format!("resources[0].providers[0]{expect}"));
        };
        check("", "resources: Required value: at least one element is required");
        check(
            "resources: [{resources: [secrets]}]",
            "resources[0].providers: Required value: at least one element is required",
        );
        check(
            "resources: [{resource: secrets}]",
            "resources[0]: unknown field `resource`, expected `resources` or `providers`",
        );
        check(
            "resources: [{resources: [secrets, '*.'], providers: [identity: {}]}]",
            "resources[0].resources[1]: Invalid value: \"*.\": overlaps with another resource of the same list",
        );
        provider("", ": Required value: one of aesgcm, aescbc, secretbox, kms and identity is required");
        provider(
            "identity: {}, aesgcm: {keys: [{name: a, secret: AAAAAAAAAAAAAAAAAAAAAA==}]}",
            ": Forbidden: more than one provider specified in a single element, should split into different list elements",
        );
        provider("aesgcm: {}", ".aesgcm.keys: Required value: at least one element is required");
        provider("aesgcm: {keys: [{secret: c2VjcmV0}]}", ".aesgcm.keys[0].name: Required value");
        provider(
            "secretbox: {keys: [{name: a, secret: c2VjcmV0}]}",
            ".secretbox.keys[0].secret: Invalid value: \"REDACTED\": secret is not of the expected length, got 6, expected 32 bytes",
        );
        provider(
            "aescbc: {keys: [{name: a, secret: 'my secret'}]}",
            ".aescbc.keys[0].secret: Invalid value: \"REDACTED\": secret must be base64 encoded",
        );
        provider(
            "kms: {name: a, endpoint: 'unix:///a'}",
            ".kms.apiVersion: Unsupported value: \"v1\": supported values: \"v2\"",
        );
        provider(
            "kms: {apiVersion: v2, name: a, endpoint: 'http://a'}",
            ".kms.endpoint: Invalid value: \"http://a\": must be a unix socket, for example unix:///run/kms.sock",
        );
    }
}
