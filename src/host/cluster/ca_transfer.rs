//! Transfer of the cluster's CAs and encryption-at-rest key to a joining master.
//!
//! The files are uploaded to a Secret, encrypted with a key that exists only in the join command.

use std::{collections::BTreeMap, fs, path::Path};

use aws_lc_rs::{
    aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey},
    hmac, rand,
};
use host_base::{Error, Result};
use k8s_openapi::{ByteString, api::core::v1::Secret, apimachinery::pkg::apis::meta::v1::OwnerReference};
use kube::{
    Api, Client,
    api::{DeleteParams, ObjectMeta, Patch, PatchParams, PostParams},
};

/// kubeadm's name for the Secret.
const SECRET_NAME: &str = "kubeadm-certs";

/// The files below `pki/` that all masters share.
const FILES: [&str; 13] = [
    "ca.crt",
    "ca.key",
    pki::CROSS_SIGNED_CA_FILE,
    pki::ENCRYPTION_CONFIG_FILE,
    "etcd/ca.crt",
    "etcd/ca.key",
    "front-proxy-ca.crt",
    "front-proxy-ca.key",
    "kubelet-ca.crt",
    "kubelet-ca.key",
    "sa.key",
    "sa.pub",
    pki::TOKEN_KEYS_FILE,
];

/// Files that not every cluster has: the cross-signed CA and the token keys exist only after a rotation, and the
/// EncryptionConfiguration only in clusters created with one.
pub const OPTIONAL_FILES: [&str; 3] =
    [pki::CROSS_SIGNED_CA_FILE, pki::ENCRYPTION_CONFIG_FILE, pki::TOKEN_KEYS_FILE];

/// The shared files that this master has.
pub fn files(pki: &Path) -> impl Iterator<Item = &'static str> {
    FILES.into_iter().filter(|file| !OPTIONAL_FILES.contains(file) || pki.join(file).exists())
}

/// Whether this is the path of a cluster-wide file below `pki/`.
pub fn is_shared(file: &str) -> bool {
    FILES.contains(&file)
}

/// Fails if the keys in `new` would overwrite another cluster's keys in `pki`, which may be the only copy of
/// those. `what` names the source of the new keys.
pub fn check_same_cluster(what: &str, new: &[(impl AsRef<str>, String)], pki: &Path) -> Result<()> {
    let key = new.iter().find(|(file, _)| file.as_ref() == "sa.key").map(|(_, key)| key);
    match key.zip(fs::read_to_string(pki.join("sa.key")).ok()) {
        Some((new, there)) if *new != there => Err(Error::Refused(format!(
            "{what} is of another cluster than the keys in {}: use that cluster's, or move the folder away",
            pki.display()
        ))),
        _ => Ok(()),
    }
}

pub(crate) fn random_bytes() -> Result<[u8; 32]> {
    let mut bytes = [0; 32];
    rand::fill(&mut bytes).map_err(Error::api("generate a random key"))?;
    Ok(bytes)
}

/// The AES key that encrypts the files: the value of `--certificate-key`.
pub struct Key([u8; 32]);

impl Key {
    pub fn random() -> Result<Self> {
        random_bytes().map(Self)
    }

    /// Parses the output of [`Key::text`].
    pub fn parse(text: &str) -> Result<Self> {
        hex::FromHex::from_hex(text.trim()).map(Self).map_err(|_| {
            Error::Refused(
                "--certificate-key is invalid: use the key that trireme token create --master prints".into(),
            )
        })
    }

    /// A key for one `purpose` that every master of the cluster has. It follows from the key that signs tokens, so
    /// `trireme certs rotate-keys` replaces it too.
    pub fn of_masters(pki: &Path, purpose: &str) -> Result<Self> {
        let rotated = pki.join(pki::TOKEN_KEYS_FILE);
        let file = if rotated.exists() { rotated } else { pki.join("sa.key") };
        let keys = fs::read_to_string(&file).map_err(Error::file("read", file))?;
        // The first key signs. Those after it come and go during a rotation.
        let end = keys.match_indices("PRIVATE KEY-----").nth(1).map_or(keys.len(), |(at, _)| at);
        let secret = hmac::Key::new(hmac::HMAC_SHA256, &keys.as_bytes()[..end]);
        let key = hmac::sign(&secret, purpose.as_bytes()).as_ref().try_into();
        key.map(Self).map_err(Error::api("derive a key"))
    }

    pub fn text(&self) -> String {
        hex::encode(self.0)
    }

    pub(crate) fn bytes(&self) -> ByteString {
        ByteString(self.0.into())
    }

    fn cipher(&self) -> Result<RandomizedNonceKey> {
        RandomizedNonceKey::new(&AES_256_GCM, &self.0).map_err(Error::api("use a key"))
    }

    /// Encrypts `text`, so that it opens only under the name `file`.
    pub fn seal(&self, file: &str, text: &[u8]) -> Result<Vec<u8>> {
        let mut sealed = text.to_vec();
        let nonce = self.cipher()?.seal_in_place_append_tag(Aad::from(file), &mut sealed);
        let nonce = nonce.map_err(Error::api(format!("encrypt {file}")))?;
        Ok([&nonce.as_ref()[..], &sealed].concat())
    }

    pub fn open(&self, file: &str, sealed: &[u8]) -> Option<String> {
        let (nonce, sealed) = sealed.split_first_chunk::<NONCE_LEN>()?;
        let mut text = sealed.to_vec();
        let opened =
            self.cipher().ok()?.open_in_place(Nonce::from(nonce), Aad::from(file), &mut text).ok()?;
        String::from_utf8(opened.to_vec()).ok()
    }
}

/// Uploads this master's CAs, encrypted, to a Secret that is deleted with `token`. The keys in earlier join
/// commands stop working.
pub async fn publish(client: &Client, pki: &Path, key: &Key, token: Option<OwnerReference>) -> Result<()> {
    let mut data = BTreeMap::new();
    for file in files(pki) {
        let path = pki.join(file);
        let text = fs::read(&path).map_err(Error::file("read", path))?;
        data.insert(file.replace('/', "-"), ByteString(key.seal(file, &text)?));
    }
    let owner_references = Some(token.into_iter().collect());
    let metadata = ObjectMeta { name: Some(SECRET_NAME.into()), owner_references, ..ObjectMeta::default() };
    let secret = Secret { metadata, data: Some(data), ..Secret::default() };
    let api: Api<Secret> = Api::namespaced(client.clone(), "kube-system");
    let made = match api.create(&PostParams::default(), &secret).await {
        Err(kube::Error::Api(status)) if status.is_already_exists() => {
            api.patch(SECRET_NAME, &PatchParams::default(), &Patch::Merge(&secret)).await
        }
        made => made,
    };
    made.map(drop).map_err(Error::api("upload the cluster's CAs for a new master"))
}

/// Downloads and decrypts the shared files. Returns their paths and contents.
pub async fn fetch(client: &Client, key: &Key) -> Result<Vec<(&'static str, String)>> {
    let api: Api<Secret> = Api::namespaced(client.clone(), "kube-system");
    let secret = api.get_opt(SECRET_NAME).await.map_err(Error::api("download the cluster's CAs"))?;
    let data = secret.and_then(|secret| secret.data).ok_or_else(|| {
        Error::Refused(
            "the cluster has no uploaded CAs for a new master: run trireme token create --master on an existing master, \
             or trireme token activate for trireme setup".into(),
        )
    })?;
    let open = |file: &'static str| {
        let text = data.get(&file.replace('/', "-")).and_then(|sealed| key.open(file, &sealed.0));
        text.map(|text| (file, text)).ok_or_else(|| {
            Error::Refused(
                "--certificate-key does not open the cluster's encrypted CAs: trireme token create --master on a master \
                 prints a new join command"
                    .into(),
            )
        })
    };
    let kept = |file: &&str| !OPTIONAL_FILES.contains(file) || data.contains_key(*file);
    FILES.into_iter().filter(kept).map(open).collect()
}

/// Deletes the Secret that [`publish`] created. During a rotation, that Secret still holds the old keys.
pub async fn delete_secret(client: &Client) -> Result<()> {
    let api: Api<Secret> = Api::namespaced(client.clone(), "kube-system");
    match api.delete(SECRET_NAME, &DeleteParams::default()).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        done => done.map(drop).map_err(Error::api("delete the uploaded copy of the cluster's keys")),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use machine::keys::{restrict_permissions, write};

    use super::*;

    #[test]
    fn decryption_needs_the_same_key_and_file_name() {
        let key = Key::random().unwrap();
        let sealed = key.seal("ca.key", b"secret").unwrap();
        assert!(!sealed.windows(6).any(|part| part == b"secret"));
        let same = Key::parse(&key.text()).unwrap();
        assert_eq!(same.open("ca.key", &sealed).as_deref(), Some("secret"));
        assert_eq!(same.open("sa.key", &sealed), None, "it is another file's");
        assert_eq!(Key::random().unwrap().open("ca.key", &sealed), None);
        assert_eq!(same.open("ca.key", &sealed[..5]), None);
    }

    #[test]
    fn the_encryption_config_is_transferred_if_present() {
        let pki = tempfile::tempdir().unwrap();
        let has_it = || files(pki.path()).any(|file| file == pki::ENCRYPTION_CONFIG_FILE);
        assert!(!has_it(), "an older cluster");
        write(pki.path(), pki::ENCRYPTION_CONFIG_FILE, "key").unwrap();
        assert!(has_it());
        let mode = fs::metadata(pki.path().join(pki::ENCRYPTION_CONFIG_FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn a_name_from_a_backup_cannot_leave_the_folder() {
        let config = tempfile::tempdir().unwrap();
        for file in ["../admin.conf".into(), config.path().join("admin.conf").display().to_string()] {
            assert!(write(&config.path().join("pki"), &file, "text").is_err(), "{file}");
        }
        assert!(!config.path().join("admin.conf").exists());
    }

    #[test]
    fn key_directories_have_mode_0700() {
        let config = tempfile::tempdir().unwrap();
        let pki = config.path().join("pki");
        let mode = |folder: &Path| fs::metadata(folder).unwrap().permissions().mode() & 0o777;
        write(&pki, "ca.crt", "a worker's").unwrap();
        restrict_permissions(&pki).unwrap();
        write(&pki, "etcd/ca.key", "a master's").unwrap();
        fs::set_permissions(&pki, fs::Permissions::from_mode(0o755)).unwrap();
        restrict_permissions(&pki).unwrap();
        assert_eq!((mode(&pki), mode(&pki.join("etcd"))), (0o700, 0o700));
    }

    #[test]
    fn the_masters_key_changes_once_in_a_rotation() {
        let pki = tempfile::tempdir().unwrap();
        let key = || Key::of_masters(pki.path(), "purpose").unwrap().text();
        let install = |files: &pki::Files| {
            files.iter().for_each(|(file, text)| write(pki.path(), file, text).unwrap());
            key()
        };
        let pem = "-----BEGIN PRIVATE KEY-----\nstolen\n-----END PRIVATE KEY-----\n";
        write(pki.path(), "sa.key", pem).unwrap();
        let stolen = key();
        let new = pki::new_keys(pki.path()).unwrap();
        assert_eq!(install(&new.accepted), stolen);
        let rotated = install(&new.used);
        assert_ne!(rotated, stolen);
        assert_eq!(install(&pki::without_old_token_keys(pki.path()).unwrap().unwrap()), rotated);
    }

    #[test]
    fn a_key_is_64_digits() {
        for text in ["", "00", &"0".repeat(63), &"0".repeat(65), &"g".repeat(64), &"é".repeat(32)] {
            assert!(Key::parse(text).is_err(), "{text}");
        }
        assert_eq!(Key::parse(&format!(" {}\n", "ab".repeat(32))).unwrap().text(), "ab".repeat(32));
    }
}
