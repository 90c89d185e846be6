//! Keeps what a takeover replaces on this host, and takes back a takeover that has not started Trireme.
//!
//! Invariants:
//! - `/etc/kubernetes` is copied before it is changed, and the copy is removed only after its files are back.
//! - Only what the record names as new is deleted. Any other file that is replaced is set aside.
//! - Both directions may be killed at any point, and [`take_back`] run again.

use std::{
    fs,
    path::{Path, PathBuf},
};

use host_base::{Error, Result, os::files};
use host_config::{
    paths::{ADDED_FLAGS_FILE, HostPaths, KERNEL_FILES, KUBEADM_COPY_DIR, PKI},
    setup::Setup,
};
use machine::{
    cleanup, converge,
    records::{journal::Entry, unfinished},
    set_aside::SetAside,
};
use process::Limit;
use serde::{Deserialize, Serialize};

use crate::launch::request;

const MANIFESTS: &str = "manifests";

/// The folders in which a takeover changes files. If one is a link, its contents are copied.
fn changed_folders() -> [PathBuf; 3] {
    [MANIFESTS.into(), PKI.into(), Path::new(PKI).join("etcd")]
}

#[derive(Deserialize, Serialize)]
struct Record {
    /// The host as it is being set up. Its store's folder was empty.
    setup: Setup,
    /// Whether `/etc/kubernetes` existed.
    had_config: bool,
}

/// Records what the takeover is about to create, and copies `/etc/kubernetes`, if it exists, to [`KUBEADM_COPY_DIR`].
pub(crate) fn prepare(setup: &Setup) -> Result<()> {
    let config = &setup.host.paths.config;
    let record = Record { setup: setup.clone(), had_config: config.exists() };
    Entry::Takeover.record().write(&record)?;
    if record.had_config { save(config, Path::new(KUBEADM_COPY_DIR)) } else { Ok(()) }
}

/// Starts the old control plane again, and removes what the takeover has written. Returns a sentence if files
/// were set aside.
pub(crate) fn take_back() -> Result<Option<String>> {
    let record = Entry::Takeover.record().find::<Record>();
    let (config, mut aside) = (HostPaths::standard().config, SetAside::begin("takeover")?);
    let is_node = record.as_ref().is_some_and(|record| record.setup.host.is_node());
    put_back(Path::new(KUBEADM_COPY_DIR), &config, is_node, &mut aside)?;
    if let Some(Record { setup, had_config }) = &record {
        if !had_config {
            cleanup::remove_configuration(&HostPaths::standard(), is_node)?;
            let _ = fs::remove_dir(&config);
        }
        if is_node {
            // The next run would take this file for that of kubeadm's kubelet.
            files::remove(&setup.host.paths.kubelet_yaml())?;
            converge::release_runtime(setup)?;
        }
        files::remove(&setup.host.paths.store)?;
    }
    KERNEL_FILES.iter().try_for_each(|file| files::remove(Path::new(file)))?;
    request::remove_added_flags()?;
    files::remove(Path::new(ADDED_FLAGS_FILE))?;
    let sentence = aside.finish()?;
    unfinished::finish().map(|()| sentence)
}

/// Whether this host's takeover has finished, and has no copy to go back to.
pub(crate) fn is_given_up() -> bool {
    !Entry::Takeover.exists() && Path::new(KUBEADM_COPY_DIR).try_exists().is_ok_and(|exists| !exists)
}

/// The name of a copy that is not complete.
fn partial(saved: &Path) -> PathBuf {
    saved.with_added_extension("part")
}

fn copy(from: PathBuf, to: &Path) -> Result<()> {
    Ok(process::run(
        "cp",
        &["--archive".into(), "--no-target-directory".into(), from, to.into()],
        Limit::BULK,
    )
    .map(drop)?)
}

fn sync(path: &Path) -> Result<()> {
    Ok(process::run("sync", &[Path::new("--file-system"), path], Limit::BULK).map(drop)?)
}

fn save(config: &Path, saved: &Path) -> Result<()> {
    let part = partial(saved);
    files::remove(&part)?;
    copy(config.join("."), &part)?;
    for name in changed_folders() {
        let link = part.join(&name);
        if link.is_symlink() {
            fs::remove_file(&link).map_err(Error::file("remove", &link))?;
            copy(config.join(name).join("."), &link)?;
        }
    }
    sync(&part)?;
    fs::rename(&part, saved).map_err(Error::file("create", saved))?;
    sync(saved)
}

/// Makes `config` as it was when it was `saved`, and removes that copy. Does nothing if there is none.
fn put_back(saved: &Path, config: &Path, is_node: bool, aside: &mut SetAside) -> Result<()> {
    if saved.exists() {
        for path in HostPaths::with_config(config).credentials(is_node) {
            prune(&saved.join(path.file_name().unwrap_or_default()), &path, aside)?;
        }
        overwrite(saved, config, aside)?;
        for folder in changed_folders().map(|name| config.join(name)).iter().filter(|folder| folder.exists())
        {
            sync(folder)?;
        }
        files::remove(&partial(saved))?;
        fs::rename(saved, partial(saved)).map_err(Error::file("remove", saved))?;
    }
    files::remove(&partial(saved))
}

/// Sets aside `path`, or what is below it, as far as `saved` lacks it.
fn prune(saved: &Path, path: &Path, aside: &mut SetAside) -> Result<()> {
    match saved.symlink_metadata() {
        Err(_) => aside.take(path),
        Ok(found) if found.is_dir() => files::entries(path)?
            .iter()
            .try_for_each(|entry| prune(&saved.join(entry.file_name().unwrap_or_default()), entry, aside)),
        Ok(_) => Ok(()),
    }
}

/// Copies `saved` over `path`. No folder is replaced, because etcd may still run with one mounted. The manifests
/// are last, because the kubelet starts their pods at once.
fn overwrite(saved: &Path, path: &Path, aside: &mut SetAside) -> Result<()> {
    if saved.is_dir() && !saved.is_symlink() && path.is_dir() {
        let mut entries = files::entries(saved)?;
        entries.sort_by_key(|entry| entry.ends_with(MANIFESTS));
        return entries.iter().try_for_each(|entry| {
            overwrite(entry, &path.join(entry.file_name().unwrap_or_default()), aside)
        });
    }
    let is_same = match fs::read_link(saved) {
        Ok(target) => fs::read_link(path).is_ok_and(|there| there == target),
        Err(_) => {
            saved.is_file()
                && fs::read(saved).is_ok_and(|text| fs::read(path).is_ok_and(|there| there == text))
        }
    };
    if is_same {
        return Ok(());
    }
    aside.take(path)?;
    copy(saved.into(), path)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const FILES: [&str; 4] = ["admin.conf", "manifests/etcd.yaml", "pki/ca.key", "pki/etcd/ca.key"];

    fn write(folder: &Path, file: &str, text: &str) {
        pki::write(&folder.join(file), text, pki::Mode::Secret).unwrap();
    }

    #[test]
    fn files_return_also_through_a_link_and_newer_ones_are_set_aside() {
        let root = tempfile::tempdir().unwrap();
        let [config, saved, disk] =
            ["kubernetes", "kubernetes.kubeadm", "disk"].map(|name| root.path().join(name));
        [&config, &disk].into_iter().try_for_each(fs::create_dir).unwrap();
        symlink(&disk, config.join("pki")).unwrap();
        FILES.iter().for_each(|file| write(&config, file, "old"));
        save(&config, &saved).unwrap();

        ["pki/etcd", FILES[1]].iter().try_for_each(|file| files::remove(&config.join(file))).unwrap();
        for file in ["admin.conf", "proxy.conf", "pki/kubelet-ca.key", "notes.txt"] {
            write(&config, file, "new");
        }
        let mut aside = SetAside::begin_in(root.path(), "takeover").unwrap();
        // The second run is that after a kill, when the copy was removed already.
        (0..2).try_for_each(|_| put_back(&saved, &config, false, &mut aside)).unwrap();

        let read = |file: &str| fs::read_to_string(config.join(file)).unwrap_or_default();
        assert_eq!(FILES.map(read), ["old"; 4]);
        assert_eq!(["proxy.conf", "pki/kubelet-ca.key", "notes.txt"].map(read), ["", "", "new"]);
        assert!(config.join("pki").is_symlink() && !saved.exists() && !partial(&saved).exists());
        let kept = files::entries(&root.path().join(files::SET_ASIDE)).unwrap().remove(0);
        let admin = kept.join(config.strip_prefix("/").unwrap()).join("admin.conf");
        assert_eq!(fs::read_to_string(admin).unwrap(), "new");
    }
}
