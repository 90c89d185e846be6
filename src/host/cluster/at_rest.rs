//! The EncryptionConfiguration of a cluster that was created without one.
//!
//! Each master derives it from the key of tokens. So no key passes the API, any master can resume the work of another, and
//! one that joins meanwhile has the same file.
//!
//! Invariants: no other EncryptionConfiguration is replaced, and a master that encrypts keeps doing so.

use std::{fs, io, path::Path};

use host_base::{Error, Result};
use host_config::settings::EncryptionStage;
use pki::{ENCRYPTION_CONFIG_FILE, Files};
use serde_json::json;

use crate::ca_transfer::Key;

/// The key that a master derives, and its present file.
pub struct DerivedKey {
    /// It is public, and equal on two masters only if their keys are.
    pub name: String,
    secret: Key,
    present: Option<String>,
}

impl DerivedKey {
    pub fn read(pki: &Path) -> Result<Self> {
        let file = pki.join(ENCRYPTION_CONFIG_FILE);
        let present = match fs::read_to_string(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            text => Some(text.map_err(Error::file("read", file))?),
        };
        Ok(Self {
            name: format!("key-{:.12}", Key::of_masters(pki, "the name of the key of Secrets")?.text()),
            secret: Key::of_masters(pki, "the key of Secrets")?,
            present,
        })
    }

    /// Whether the master has a file of the operator, of a rotation, or of the cluster's creation.
    pub fn has_other_file(&self) -> bool {
        self.present.as_ref().is_some_and(|text| ![self.text(false), self.text(true)].contains(text))
    }

    /// The files below `pki/` that the master needs in a stage.
    pub fn files(&self, stage: EncryptionStage) -> Files {
        let encrypts = stage != EncryptionStage::Accept || self.present == Some(self.text(true));
        Files::from_iter(
            (!self.has_other_file()).then(|| (ENCRYPTION_CONFIG_FILE.into(), self.text(encrypts))),
        )
    }

    fn text(&self, encrypts: bool) -> String {
        let (name, secret) = (&self.name, json!(self.secret.bytes()));
        let key = format!("  - secretbox:\n      keys:\n      - name: {name}\n        secret: {secret}\n");
        let plain = "  - identity: {}\n";
        let providers = if encrypts { [&key, plain] } else { [plain, &key] }.concat();
        format!(
            "# The cluster's Secrets cannot be read without this key. All masters have the same file.\napiVersion: \
             apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n- resources: [secrets]\n  \
             providers:\n{providers}"
        )
    }
}

#[cfg(test)]
mod tests {
    use machine::keys;

    use super::{EncryptionStage::*, *};

    /// Brings a master to a stage, and returns its file.
    fn follow(pki: &Path, stage: EncryptionStage) -> String {
        for (file, text) in DerivedKey::read(pki).unwrap().files(stage) {
            keys::write(pki, &file, &text).unwrap();
        }
        fs::read_to_string(pki.join(ENCRYPTION_CONFIG_FILE)).unwrap()
    }

    fn early_cluster() -> tempfile::TempDir {
        let pki = keys::example();
        fs::remove_file(pki.path().join(ENCRYPTION_CONFIG_FILE)).unwrap();
        pki
    }

    #[test]
    fn a_master_accepts_the_key_before_it_encrypts_and_never_goes_back() {
        let pki = early_cluster();
        let encrypts = |stage| {
            let text = follow(pki.path(), stage);
            text.find("secretbox").unwrap() < text.find("identity").unwrap()
        };
        assert_eq!([Accept, Accept, Use, Accept, Done].map(encrypts), [false, false, true, true, true]);
    }

    #[test]
    fn the_masters_of_one_cluster_have_one_key_which_a_rotation_replaces() {
        let (first, joining) = (early_cluster(), tempfile::tempdir().unwrap());
        fs::copy(first.path().join("sa.key"), joining.path().join("sa.key")).unwrap();
        let text = follow(first.path(), Use);
        assert_eq!(follow(joining.path(), Done), text);
        assert_ne!(follow(early_cluster().path(), Use), text);

        let rotation = pki::new_keys(first.path()).unwrap();
        assert!(pki::keeps_encrypting_keys(&text, &rotation.used[ENCRYPTION_CONFIG_FILE]));
        assert!(!pki::keeps_encrypting_keys(&text, &rotation.rewritten[ENCRYPTION_CONFIG_FILE]));
    }

    #[test]
    fn another_file_stays() {
        let pki = keys::example();
        let own = fs::read_to_string(pki.path().join(ENCRYPTION_CONFIG_FILE)).unwrap();
        assert_eq!([Accept, Use].map(|stage| follow(pki.path(), stage)), [own.clone(), own]);
    }
}
