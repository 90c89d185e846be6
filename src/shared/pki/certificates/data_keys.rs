//! Rotation of the keys that sign service account tokens and that encrypt stored objects.
//!
//! Invariants:
//! - Masters accept a new key before one of them uses it.
//! - Each stage is a complete set of files, so it can be repeated.
//! - `sa.key` stays, because it identifies the cluster. [`TOKEN_KEYS_FILE`] takes its place for tokens.

use std::path::Path;

use rcgen::KeyPair;
use serde_json::{Value, json};

use super::{
    ENCRYPTION_CONFIG_FILE, Files, TOKEN_KEYS_FILE,
    authority::{new_encryption_secret, new_token_key},
};
use crate::{Error, files};

const HEADER: &str =
    "# The cluster's Secrets cannot be read without these keys. All masters have the same file.\n";
/// The providers whose keys are in the file.
const CIPHERS: [&str; 3] = ["aescbc", "aesgcm", "secretbox"];
const BLOCK_START: &str = "-----BEGIN ";
/// The end of a file whose last key is newer than the one that signs.
const UNUSED_MARK: &str = "# The last key does not sign yet.\n";

/// The files of a rotation's stages.
pub struct NewKeys {
    /// With these, a master accepts the new keys.
    pub accepted: Files,
    /// With these, it uses them.
    pub used: Files,
    /// The resources to write again, as `PLURAL.GROUP`.
    pub encrypted: Vec<String>,
    /// With these, it lacks the former encryption keys of those resources.
    pub rewritten: Files,
}

/// Generates a key for tokens, and one for encryption. A cluster without encryption gets that for its Secrets.
///
/// # Errors
/// When a file is missing or malformed.
pub fn new_keys(pki: &Path) -> Result<NewKeys, Error> {
    let old = token_keys(pki)?.replace(UNUSED_MARK, "");
    // Verifiers outside the cluster may know only the present algorithm.
    let algorithm = KeyPair::from_pem(&old).map_or(&rcgen::PKCS_ECDSA_P256_SHA256, |pair| pair.algorithm());
    let new = new_token_key(algorithm)?.serialize_pem();
    let name = format!("key-{}", jiff::Timestamp::now().as_millisecond());
    let provider = json!({"secretbox": {"keys": [{"name": name, "secret": new_encryption_secret()}]}});
    let config = encryption_config(pki)?;
    let stage = |tokens: Option<String>, edit: &dyn Fn(&mut Vec<Value>, bool)| {
        let text = serde_saphyr::to_string(&edited(&config, edit)).expect("JSON becomes YAML");
        let tokens = tokens.map(|keys| (TOKEN_KEYS_FILE.into(), keys));
        tokens.into_iter().chain([(ENCRYPTION_CONFIG_FILE.into(), format!("{HEADER}{text}"))]).collect()
    };
    let rewritten = rules(&config).filter(|rule| is_rotated(rule) && !has_wildcard(rule));
    Ok(NewKeys {
        accepted: stage(Some(format!("{}\n{new}{UNUSED_MARK}", old.trim_end())), &|all, _| {
            all.push(provider.clone())
        }),
        used: stage(Some(format!("{new}{old}")), &|all, _| all.insert(0, provider.clone())),
        encrypted: rewritten.flat_map(resources).map(str::to_owned).collect(),
        rewritten: stage(None, &|all, has_wildcard| {
            all.retain(|one| has_wildcard || !is_cipher(one));
            all.insert(0, provider.clone());
        }),
    })
}

/// The file of token keys with only the key that signs; `None` unless that has replaced another.
///
/// # Errors
/// When the file cannot be read.
pub fn without_old_token_keys(pki: &Path) -> Result<Option<Files>, Error> {
    let keys = files::read(&pki.join(TOKEN_KEYS_FILE))?.unwrap_or_default();
    let second = keys.match_indices(BLOCK_START).nth(1).filter(|_| !keys.contains(UNUSED_MARK));
    Ok(second.map(|(at, _)| [(TOKEN_KEYS_FILE.into(), keys[..at].to_owned())].into()))
}

/// Whether the EncryptionConfiguration `new` has every key with which `present` encrypts.
#[must_use]
pub fn keeps_encrypting_keys(present: &str, new: &str) -> bool {
    let [present, new] = [present, new].map(|text| serde_saphyr::from_str::<Value>(text).unwrap_or_default());
    let known: Vec<&Value> = rules(&new).flat_map(|rule| list(&rule["providers"])).flat_map(keys).collect();
    rules(&present).filter_map(|rule| keys(&rule["providers"][0]).next()).all(|key| known.contains(&key))
}

fn token_keys(pki: &Path) -> Result<String, Error> {
    let path = pki.join("sa.key");
    let keys = files::read(&pki.join(TOKEN_KEYS_FILE))?.or(files::read(&path)?);
    keys.ok_or(Error::Malformed { path, expected: "a private key" })
}

/// A missing file stands for one that encrypts nothing yet.
fn encryption_config(pki: &Path) -> Result<Value, Error> {
    let path = pki.join(ENCRYPTION_CONFIG_FILE);
    let Some(text) = files::read(&path)? else {
        let rule = json!({"resources": ["secrets"], "providers": [{"identity": {}}]});
        return Ok(
            json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": [rule]}),
        );
    };
    let config = serde_saphyr::from_str::<Value>(&text).ok().filter(|config| config["resources"].is_array());
    config.ok_or(Error::Malformed { path, expected: "an EncryptionConfiguration" })
}

/// Edits the providers of the rules that get the new key. `edit` also learns whether the rule has a wildcard.
fn edited(config: &Value, edit: &dyn Fn(&mut Vec<Value>, bool)) -> Value {
    let mut config = config.clone();
    for rule in config["resources"].as_array_mut().into_iter().flatten().filter(|rule| is_rotated(rule)) {
        let has_wildcard = has_wildcard(rule);
        rule["providers"].as_array_mut().into_iter().for_each(|providers| edit(providers, has_wildcard));
    }
    config
}

/// A KMS has its own keys, and a rule without a key exempts its resources, unless they are the Secrets.
fn is_rotated(rule: &Value) -> bool {
    let is_encrypted =
        list(&rule["providers"]).any(is_cipher) || resources(rule).any(|name| name == "secrets");
    is_encrypted && rule["providers"][0]["kms"].is_null()
}

fn has_wildcard(rule: &Value) -> bool {
    resources(rule).any(|name| name.contains('*'))
}

fn is_cipher(provider: &Value) -> bool {
    keys(provider).next().is_some()
}

fn keys(provider: &Value) -> impl Iterator<Item = &Value> {
    CIPHERS.into_iter().flat_map(|cipher| list(&provider[cipher]["keys"]))
}

fn resources(rule: &Value) -> impl Iterator<Item = &str> {
    list(&rule["resources"]).filter_map(Value::as_str)
}

fn rules(config: &Value) -> impl Iterator<Item = &Value> {
    list(&config["resources"])
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn cluster() -> tempfile::TempDir {
        let pki = tempfile::tempdir().unwrap();
        crate::user(pki.path(), "https://10.0.0.1:6443", "ada", &[]).unwrap();
        pki
    }

    /// Each rule's providers, as the name of their first key or else as their kind.
    fn providers(files: &Files) -> Vec<String> {
        let config: Value = serde_saphyr::from_str(&files[ENCRYPTION_CONFIG_FILE]).unwrap();
        let name = |provider: &Value| match keys(provider).next().and_then(|key| key["name"].as_str()) {
            Some(name) if name.starts_with("key-") => "new".to_owned(),
            Some(name) => name.to_owned(),
            None => provider.as_object().unwrap().keys().next().unwrap().clone(),
        };
        rules(&config).map(|rule| list(&rule["providers"]).map(name).collect::<Vec<_>>().join(" ")).collect()
    }

    #[test]
    fn a_key_is_accepted_before_it_is_used_and_the_former_one_stays_until_the_end() {
        let pki = cluster();
        let read = |file| fs::read_to_string(pki.path().join(file)).unwrap();
        let NewKeys { accepted, used, encrypted, rewritten } = new_keys(pki.path()).unwrap();
        let expect = [["key1 identity new"], ["new key1 identity"], ["new identity"]];
        assert_eq!([&accepted, &used, &rewritten].map(providers), expect);
        assert_eq!(encrypted, ["secrets"]);
        let keeps =
            |present: &str, files: &Files| keeps_encrypting_keys(present, &files[ENCRYPTION_CONFIG_FILE]);
        assert!(
            keeps(&read(ENCRYPTION_CONFIG_FILE), &used) && keeps(&used[ENCRYPTION_CONFIG_FILE], &rewritten)
        );
        assert!(!keeps(&accepted[ENCRYPTION_CONFIG_FILE], &rewritten));

        assert_eq!(without_old_token_keys(pki.path()).unwrap(), None);
        fs::write(pki.path().join(TOKEN_KEYS_FILE), &accepted[TOKEN_KEYS_FILE]).unwrap();
        assert_eq!(without_old_token_keys(pki.path()).unwrap(), None, "the old key still signs");
        fs::write(pki.path().join(TOKEN_KEYS_FILE), &used[TOKEN_KEYS_FILE]).unwrap();
        let new = &without_old_token_keys(pki.path()).unwrap().unwrap()[TOKEN_KEYS_FILE];
        assert_eq!(accepted[TOKEN_KEYS_FILE], read("sa.key") + new + UNUSED_MARK);
        assert_eq!(used[TOKEN_KEYS_FILE], new.clone() + &read("sa.key"));
        let again = new_keys(pki.path()).unwrap();
        assert!(again.accepted[TOKEN_KEYS_FILE].starts_with(&used[TOKEN_KEYS_FILE]));
    }

    #[test]
    fn the_rsa_key_of_kubeadm_is_replaced_by_another_rsa_key() {
        let pki = cluster();
        fs::write(
            pki.path().join("sa.key"),
            include_str!("../../../host/commands/kubeadm/testdata/pki/sa.key"),
        )
        .unwrap();
        let new = KeyPair::from_pem(&new_keys(pki.path()).unwrap().used[TOKEN_KEYS_FILE]).unwrap();
        assert_eq!(new.algorithm(), &rcgen::PKCS_RSA_SHA256);
    }

    #[test]
    fn only_keys_of_the_file_are_replaced_and_only_those_of_rewritten_resources_end() {
        let pki = cluster();
        let file = pki.path().join(ENCRYPTION_CONFIG_FILE);
        let key = "{aescbc: {keys: [{name: old, secret: s}]}}";
        let text = format!(
            "resources:\n- {{resources: [events], providers: [{{identity: {{}}}}]}}\n\
             - {{resources: [secrets], providers: [{{kms: {{name: k}}}}, {key}]}}\n\
             - {{resources: [configmaps, a.b.io], providers: [{key}]}}\n- {{resources: ['*.apps'], providers: [{key}]}}\n"
        );
        fs::write(&file, text).unwrap();
        let keys = new_keys(pki.path()).unwrap();
        assert_eq!(providers(&keys.rewritten), ["identity", "kms old", "new", "new old"]);
        assert_eq!(keys.encrypted, ["configmaps", "a.b.io"]);

        fs::remove_file(file).unwrap();
        let keys = new_keys(pki.path()).unwrap();
        assert_eq!([&keys.accepted, &keys.rewritten].map(providers), [["identity new"], ["new identity"]]);
    }
}
