//! The keys that a master shares with its cluster. `admin` generates those that it does not find, which is right
//! only for a new cluster, so all other callers check first.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Component, Path},
};

use host_base::{Error, Result, os::files};
use host_config::paths::KUBELET_CA_BUNDLE;

/// The CAs, as file names below `pki/` without the extension.
const AUTHORITIES: [&str; 4] = ["ca", "etcd/ca", "front-proxy-ca", KUBELET_CA];
const KUBELET_CA: &str = "kubelet-ca";
/// The shared files that the components of every master read.
const REQUIRED: [&str; 5] = ["ca.crt", "ca.key", "etcd/ca.crt", "front-proxy-ca.crt", "sa.key"];
/// The files of a CA with the names that they have as the signer of kubelets' serving certificates.
pub const AS_KUBELET_CA: [(&str, &str); 2] = [("ca.crt", "kubelet-ca.crt"), ("ca.key", "kubelet-ca.key")];

/// Fails if a master lacks a shared file that it had. `encrypts` means that it had an encryption configuration.
pub fn check_present(pki: &Path, encrypts: bool) -> Result<()> {
    // A cluster may have no CA for kubelets.
    let has_kubelet_ca = pki.join(KUBELET_CA_BUNDLE).exists();
    let of_kubelets = AS_KUBELET_CA.into_iter().filter(|_| has_kubelet_ca).map(|(_, file)| file);
    let all = REQUIRED.into_iter().chain(of_kubelets).chain(encrypts.then_some(pki::ENCRYPTION_CONFIG_FILE));
    // Without its rotated keys, the master would accept the tokens of `sa.key` again.
    let all = all.chain(pki.join(pki::TOKEN_PUBLIC_KEY_FILE).exists().then_some(pki::TOKEN_KEYS_FILE));
    let is_lost = |file: &&str| match fs::metadata(pki.join(file)) {
        Ok(found) => found.len() == 0,
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    };
    let lost: Vec<&str> = all.filter(is_lost).collect();
    if lost.is_empty() {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "{} lacks the cluster's {}, and new keys would not fit its credentials and data: copy the files from the same \
         folder of another master, or run trireme restore if no master has them",
        pki.display(),
        lost.join(", ")
    )))
}

/// Fails unless the CAs can sign. An interrupted rotation may leave a certificate with another CA's key.
pub fn check_usable(pki: &Path, encrypts: bool) -> Result<()> {
    check_present(pki, encrypts)?;
    for name in AUTHORITIES {
        let read = |end| fs::read_to_string(pki.join(format!("{name}.{end}"))).ok();
        if read("crt").zip(read("key")).is_some_and(|(public, key)| !pki::matches_key(&public, &key)) {
            return Err(Error::Refused(format!(
                "{}.key is not the key of {name}.crt: run an interrupted trireme certs rotate-ca again, or copy both \
                 files from another master",
                pki.join(name).display()
            )));
        }
    }
    Ok(())
}

/// The keys of CAs that have no certificate.
pub fn without_certificate(pki: &Path) -> Vec<std::path::PathBuf> {
    let keys = AUTHORITIES.into_iter().map(|name| pki.join(format!("{name}.key")));
    keys.filter(|key| key.exists() && !key.with_extension("crt").exists()).collect()
}

/// Removes the key of a CA whose generation was interrupted.
pub fn remove_incomplete(pki: &Path) -> Result<()> {
    without_certificate(pki).iter().try_for_each(|key| files::remove(key))
}

/// Makes the cluster's CA the signer of kubelets' serving certificates, as it is with kubeadm. The kubelets' CA
/// becomes a copy of it, so that further masters and backups get this choice with the other keys.
pub fn sign_kubelets_with_cluster_ca(pki: &Path) -> Result<()> {
    AS_KUBELET_CA.into_iter().try_for_each(|(from, to)| {
        let text = fs::read_to_string(pki.join(from)).map_err(Error::file("read", pki.join(from)))?;
        write(pki, to, &text)
    })
}

/// Whether the cluster's CA signs kubelets' serving certificates.
pub fn cluster_ca_signs_kubelets(pki: &Path) -> bool {
    let hash = |name| pki::ca_hash(&fs::read_to_string(pki.join(format!("{name}.crt"))).ok()?).ok();
    hash("ca").is_some_and(|of_cluster| hash(KUBELET_CA) == Some(of_cluster))
}

/// Writes a shared file below `pki/`, with mode 0600 if it contains a key.
pub fn write(pki: &Path, file: &str, text: &str) -> Result<()> {
    if !Path::new(file).components().all(|part| matches!(part, Component::Normal(_))) {
        return Err(Error::Refused(format!(
            "{file:?} is not a file below pki/: use another copy of the keys"
        )));
    }
    let is_secret = file.ends_with(".key") || file == pki::ENCRYPTION_CONFIG_FILE;
    let mode = if is_secret { pki::Mode::Secret } else { pki::Mode::Public };
    Ok(pki::write(&pki.join(file), text, mode)?)
}

/// Sets the folders with keys to mode 0700, including existing ones.
pub fn restrict_permissions(pki: &Path) -> Result<()> {
    for folder in [pki.to_owned(), pki.join("etcd")].into_iter().filter(|folder| folder.exists()) {
        let set = fs::set_permissions(&folder, fs::Permissions::from_mode(0o700));
        set.map_err(Error::file("set the mode of", folder))?;
    }
    Ok(())
}

/// A folder with the shared keys of a new cluster. For tests.
pub fn example() -> tempfile::TempDir {
    let pki = tempfile::tempdir().expect("a temporary folder");
    pki::user(pki.path(), "https://10.0.0.1:6443", "ada", &[]).expect("the folder is writable");
    pki
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ca_with_another_key_does_not_sign() {
        let pki = example();
        check_usable(pki.path(), true).unwrap();
        fs::copy(pki.path().join("ca.key"), pki.path().join("etcd/ca.key")).unwrap();
        assert!(
            check_usable(pki.path(), true).unwrap_err().to_string().contains("etcd/ca.key is not the key")
        );
        check_present(pki.path(), true).unwrap();
    }

    #[test]
    fn rotated_keys_of_tokens_are_missed() {
        let pki = example();
        let rotated = &pki::new_keys(pki.path()).unwrap().used[pki::TOKEN_KEYS_FILE];
        write(pki.path(), pki::TOKEN_KEYS_FILE, rotated).unwrap();
        pki::user(pki.path(), "https://10.0.0.1:6443", "ada", &[]).unwrap();
        check_present(pki.path(), true).unwrap();
        fs::remove_file(pki.path().join(pki::TOKEN_KEYS_FILE)).unwrap();
        assert!(check_present(pki.path(), true).unwrap_err().to_string().contains("sa.tokens.key"));
    }

    #[test]
    fn an_interrupted_generation_can_be_repeated() {
        let pki = example();
        let kept = fs::read(pki.path().join("ca.key")).unwrap();
        fs::remove_file(pki.path().join("etcd/ca.crt")).unwrap();
        remove_incomplete(pki.path()).unwrap();
        pki::user(pki.path(), "https://10.0.0.1:6443", "ada", &[]).unwrap();
        assert_eq!(fs::read(pki.path().join("ca.key")).unwrap(), kept);
    }

    #[test]
    fn the_clusters_ca_can_be_that_of_kubelets() {
        let pki = example();
        assert!(!cluster_ca_signs_kubelets(pki.path()));
        sign_kubelets_with_cluster_ca(pki.path()).unwrap();
        assert!(cluster_ca_signs_kubelets(pki.path()));
        check_usable(pki.path(), true).unwrap();
    }
}
