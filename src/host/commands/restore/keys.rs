//! Compares the keys in a backup with those on this host.

use std::{cmp::Reverse, fs, path::Path};

use backup::{
    archive, encryption,
    file::{self, PkiFiles},
    recovery::Recovery,
};
use cluster::ca_transfer;
use pki::Kubeconfig;
use tokio::runtime::Handle;

/// The keys of the restored cluster.
pub(super) struct Keys {
    pub(super) files: PkiFiles,
    /// Whether the CAs are newer than the backup's.
    pub(super) keeps_authorities: bool,
    /// The resources whose restored objects may have an earlier key.
    pub(super) rewritten: Vec<String>,
}

/// Takes from the cluster's `present` keys on this host those that are newer than the backup's.
pub(super) fn choose(
    saved: &Recovery,
    present: Option<PkiFiles>,
    has_usable_cas: bool,
    handle: &Handle,
) -> Keys {
    let present = present.unwrap_or_default();
    let rotated = after_rotation(&saved.authorities, &present).filter(|_| has_usable_cas);
    let loads = |config: &str| archive::decrypt(config, Vec::new(), saved.scratch(), handle).is_ok();
    let files = with_present_keys(rotated.as_ref().unwrap_or(&saved.authorities), &present, loads);
    let config = file::encryption(&files).unwrap_or_default();
    let rewritten = encryption::resources_to_rewrite(config, file::encryption(&saved.authorities));
    Keys { files, keeps_authorities: rotated.is_some(), rewritten }
}

/// The shared files that this host has below `pki`.
pub(super) fn of_host(pki: &Path) -> PkiFiles {
    let read = |file: &str| Some((file.to_owned(), fs::read_to_string(pki.join(file)).ok()?));
    ca_transfer::files(pki).filter_map(read).collect()
}

/// The text of a file; empty if it is missing.
pub(super) fn text<'a>(files: &'a PkiFiles, file: &str) -> &'a str {
    files.iter().find(|(name, _)| name == file).map_or("", |(_, text)| text)
}

/// Whether both have the same service account key, which a CA rotation keeps. `None` if `own` has lost it.
pub(super) fn is_same_cluster(saved: &PkiFiles, own: &PkiFiles) -> Option<bool> {
    let present = ["sa.key", "sa.pub"].into_iter().filter(|file| !text(own, file).is_empty());
    present.map(|file| text(own, file) == text(saved, file)).reduce(|one, other| one || other)
}

/// Whether a kubeconfig trusts a CA of `saved`.
pub(super) fn is_trusted_by(kubeconfig: &Path, saved: &PkiFiles) -> bool {
    let cluster = fs::read_to_string(kubeconfig).ok().and_then(|text| Kubeconfig::parse_cluster(&text));
    let hashes: Vec<String> = pki::ca_certificates(text(saved, "ca.crt")).map(|(hash, _)| hash).collect();
    cluster.is_some_and(|(_, bundle)| pki::ca_certificates(&bundle).any(|(hash, _)| hashes.contains(&hash)))
}

/// The keys for a backup that predates the end of a CA rotation: this host's CAs, which the workers trust, with the backup's keys
/// for Secrets and tokens. `None` for any other backup, or if this host lacks a CA.
fn after_rotation(saved: &PkiFiles, own: &PkiFiles) -> Option<PkiFiles> {
    // A rotation first puts a newer CA in front, and then removes the old one.
    let progress = |files| {
        let bundle = text(files, "ca.crt");
        Some((pki::not_after(bundle.as_bytes())?, Reverse(pki::ca_certificates(bundle).count())))
    };
    let is_of_data = |file: &str| file == pki::ENCRYPTION_CONFIG_FILE || file.starts_with("sa.");
    let is_whole = saved.iter().all(|(file, _)| is_of_data(file) || !text(own, file).is_empty());
    let authorities = own.iter().filter(|(file, _)| !is_of_data(file));
    let all = authorities.chain(saved.iter().filter(|(file, _)| is_of_data(file)));
    (is_whole && progress(own)? > progress(saved)?).then(|| all.cloned().collect())
}

/// The keys to restore, with the `present` ones for tokens and for encryption. The backup's may have been ended after a
/// theft; that for encryption stays for reading. `loads` says whether an API server can start with an EncryptionConfiguration.
fn with_present_keys(restored: &PkiFiles, present: &PkiFiles, loads: impl Fn(&str) -> bool) -> PkiFiles {
    let (saved, own) = (file::encryption(restored), file::encryption(present));
    // This host's disk is from before a rotation.
    if saved.zip(own).is_some_and(|(saved, own)| encryption::is_newer(saved, own)) {
        return restored.clone();
    }
    let merged = own.and_then(|own| encryption::with_present_keys(own, saved)).filter(|merged| loads(merged));
    let mut kept: PkiFiles =
        present.iter().filter(|(file, _)| file == pki::TOKEN_KEYS_FILE).cloned().collect();
    kept.extend(merged.map(|text| (pki::ENCRYPTION_CONFIG_FILE.into(), text)));
    let others = restored.iter().filter(|(file, _)| text(&kept, file).is_empty());
    others.chain(&kept).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn new_cluster() -> PkiFiles {
        let pki = tempfile::tempdir().unwrap();
        pki::user(pki.path(), "https://10.0.0.1:6443", "ada", &[]).unwrap();
        of_host(pki.path())
    }

    fn without(files: &PkiFiles, lost: &[&str]) -> PkiFiles {
        files.iter().filter(|(file, _)| !lost.contains(&file.as_str())).cloned().collect()
    }

    #[test]
    fn a_master_that_has_lost_a_key_still_knows_its_cluster() {
        let (ours, other) = (new_cluster(), new_cluster());
        assert_eq!(is_same_cluster(&ours, &without(&ours, &["sa.pub"])), Some(true));
        assert_eq!(is_same_cluster(&ours, &without(&ours, &["sa.pub", "sa.key"])), None);
        assert_eq!(is_same_cluster(&other, &ours), Some(false));
    }

    #[test]
    fn newer_cas_are_kept_and_the_keys_of_the_data_are_restored() {
        let mut saved = new_cluster();
        let old = include_str!("../kubeadm/testdata/pki/apiserver.crt");
        saved.iter_mut().filter(|(file, _)| file == "ca.crt").for_each(|(_, text)| *text = old.into());
        let own = new_cluster();
        let merged = after_rotation(&saved, &own).unwrap();
        for (file, source) in
            [("etcd/ca.key", &own), ("sa.key", &saved), (pki::ENCRYPTION_CONFIG_FILE, &saved)]
        {
            assert_eq!(text(&merged, file), text(source, file), "{file}");
        }
        assert_eq!(after_rotation(&own, &saved), None, "this host has missed the rotation");
        assert_eq!(after_rotation(&own, &own), None);
        assert_eq!(after_rotation(&saved, &without(&own, &["ca.key"])), None);
    }

    #[test]
    fn the_keys_of_a_later_rotation_hold() {
        let pki = tempfile::tempdir().unwrap();
        pki::user(pki.path(), "https://10.0.0.1:6443", "ada", &[]).unwrap();
        let before = of_host(pki.path());
        let rotation = pki::new_keys(pki.path()).unwrap();
        for (file, text) in rotation.used.iter().chain(&rotation.rewritten) {
            fs::write(pki.path().join(file), text).unwrap();
        }
        let after = of_host(pki.path());
        let config = |files: &PkiFiles| text(files, pki::ENCRYPTION_CONFIG_FILE).to_owned();
        let restored = with_present_keys(&before, &after, |_| true);
        assert_eq!(text(&restored, pki::TOKEN_KEYS_FILE), rotation.used[pki::TOKEN_KEYS_FILE]);
        assert!(
            pki::keeps_encrypting_keys(&config(&restored), &config(&after)),
            "it writes with the new key"
        );
        assert!(
            pki::keeps_encrypting_keys(&config(&before), &config(&restored)),
            "it reads with the old one"
        );
        assert_eq!(config(&with_present_keys(&before, &after, |_| false)), config(&before));
        assert_eq!(with_present_keys(&after, &before, |_| true), after);
    }

    #[test]
    fn a_backup_from_the_middle_of_a_rotation_does_not_bring_the_old_ca_back() {
        let own = new_cluster();
        let mut saved = own.clone();
        let old = include_str!("../kubeadm/testdata/pki/ca.crt");
        saved.iter_mut().filter(|(file, _)| file == "ca.crt").for_each(|(_, text)| *text += old);
        assert_eq!(text(&after_rotation(&saved, &own).unwrap(), "ca.crt"), text(&own, "ca.crt"));
        assert_eq!(after_rotation(&own, &saved), None);
    }
}
