//! Decides which of a host's files a reset deletes, and unmounts pods' volumes.
//!
//! Invariants:
//! - The operator's mounts and symbolic links stay, and so do files that `config.yaml` names.
//! - On the operator's disks, only names that Trireme or a kubelet writes are deleted.

use std::{
    fs,
    path::{Path, PathBuf},
};

use host_base::{
    Error, Result,
    os::{files, mounts::Mounts},
};
use host_config::paths::{HostPaths, KERNEL_FILES, PKI, RECORDS_DIR, ROOT_KUBECONFIG};
use meta::rules::local_volume::Kind;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

/// The folders in the kubelet's root directory below which volumes are mounted.
const VOLUME_DIRS: [&str; 2] = ["pods", "plugins"];
/// The names in the kubelet's root directory, without the local volumes.
const KUBELET_NAMES: &[&str] = &[
    "config.yaml",
    "device-plugins",
    "fence",
    "ignored-settings",
    "image-pulls",
    "image-writes",
    "pinned-images",
    PKI,
    "plugins",
    "plugins_registry",
    "pod-resources",
    "pods",
    "static-pods.json",
    "tolerated-settings",
];
/// The directory of local volumes in the kubelet's root directory, and the prefix of the records about it.
pub const LOCAL_VOLUMES: &str = "local-volumes";

/// The names in [`RECORDS_DIR`].
const STATE_NAMES: &[&str] = &[
    "bucket",
    "cluster-ips",
    "config",
    "former-cluster",
    "image-archive.tar",
    "image-archives.json",
    "image-archives.lock",
    "images",
    "last-restore.json",
    "local-address",
    "machine.json",
    "recovering",
    "removed",
    "revocations.json",
    "store",
    "takeover.json",
    "unfinished",
    "unfinished-restore.json",
    "upgraded-hosts",
];
/// The beginnings of the names that Trireme writes into `pki`.
const PKI_PREFIXES: [&str; 7] =
    ["apiserver", "ca.", "etcd", "front-proxy-", "kubelet-ca", "sa.", pki::ENCRYPTION_CONFIG_FILE];

/// The paths to delete, and those of the operator that stay among them.
#[derive(Debug, Default)]
pub struct Cleanup {
    mounts: Mounts,
    /// The text of `config.yaml`.
    config: String,
    pub doomed: Vec<PathBuf>,
    /// The errors for the paths that stay, because something is mounted inside them.
    pub blocked: Vec<Error>,
    pub kept: Vec<PathBuf>,
}

impl Cleanup {
    pub fn new(mounts: Mounts, config: String) -> Self {
        Self { mounts, config, ..Self::default() }
    }

    /// Adds a path that is Trireme's as a whole. If something is mounted inside it, it is blocked instead.
    pub fn add(&mut self, path: &Path) -> Result<()> {
        match self.mount_inside(path)? {
            Some(point) => self.blocked.push(files::mounted_error(path, &point)),
            None => self.doomed.push(path.into()),
        }
        Ok(())
    }

    /// Adds the kubelet's root directory. Local volumes stay. Returns whether there are any.
    pub fn add_kubelet(&mut self, root: &Path) -> Result<bool> {
        let volumes = root.join(LOCAL_VOLUMES);
        let is_theirs = self.is_other_disk(&volumes)? || self.mount_inside(&volumes)?.is_some();
        let has_volumes = !files::entries(&volumes)?.is_empty();
        // The record of a disk that is not mounted must outlive a reset, like the volumes on that disk.
        let has_record = root.join(format!("{LOCAL_VOLUMES}.mount")).exists();
        let stay = is_theirs || has_volumes || has_record;
        let is_volumes = |name: &str| name.starts_with(LOCAL_VOLUMES);
        let is_ours = |name: &str| KUBELET_NAMES.contains(&name) || is_volumes(name);
        self.add_folder(root, is_ours, |name| stay && is_volumes(name))?;
        Ok(has_volumes)
    }

    /// Adds `/var/lib/trireme`, except for the entries with these names.
    pub fn add_state(&mut self, except: &[&str]) -> Result<()> {
        self.add_folder(
            Path::new(RECORDS_DIR),
            |name| STATE_NAMES.contains(&name),
            |name| except.contains(&name),
        )
    }

    /// Adds the store, and what a restore that was killed has unpacked beside it.
    pub fn add_store(&mut self, store: &Path) -> Result<()> {
        let mut beside = files::entries(store.parent().unwrap_or(store))?;
        beside.retain(|entry| name(entry).starts_with(".trireme-restore-") && !entry.is_symlink());
        beside.iter().try_for_each(|entry| self.add(entry))?;
        self.add(store)
    }

    /// Adds the folder of certificates.
    pub fn add_pki(&mut self, pki: &Path) -> Result<()> {
        self.add_folder(pki, |name| PKI_PREFIXES.iter().any(|prefix| name.starts_with(prefix)), |_| false)
    }

    /// Adds the pods' folders in `logs`, and the links to them in the folder `containers` beside it.
    pub fn add_logs(&mut self, logs: &Path) -> Result<()> {
        for entry in files::entries(logs)? {
            // The name is NAMESPACE_POD_UID.
            if name(&entry).split('_').count() == 3 && entry.is_dir() && !self.is_other_disk(&entry)? {
                self.add(&entry)?;
            }
        }
        let links = files::entries(&logs.with_file_name("containers"))?.into_iter();
        self.doomed.extend(links.filter(|link| fs::read_link(link).is_ok_and(|log| log.starts_with(logs))));
        Ok(())
    }

    /// Adds a folder's entries, and the folder if none stays. An entry with an unknown name is the operator's if
    /// it or the folder is another disk, or if `config.yaml` names it.
    fn add_folder(
        &mut self,
        folder: &Path,
        is_ours: impl Fn(&str) -> bool,
        stays: impl Fn(&str) -> bool,
    ) -> Result<()> {
        let is_shared = self.is_other_disk(folder)?;
        let mut is_emptied = !is_shared;
        for entry in files::entries(folder)? {
            let is_theirs = !is_ours(&name(&entry))
                && (is_shared
                    || self.config.contains(&*entry.to_string_lossy())
                    || self.is_other_disk(&entry)?
                    || self.mount_inside(&entry)?.is_some());
            if is_theirs || stays(&name(&entry)) {
                is_emptied = false;
                self.kept.extend(is_theirs.then_some(entry));
            } else {
                is_emptied &= !self.is_other_disk(&entry)? && self.mount_inside(&entry)?.is_none();
                self.add(&entry)?;
            }
        }
        self.doomed.extend(is_emptied.then(|| folder.to_owned()));
        Ok(())
    }

    /// Whether a path is a mount point or a link to anything but a file.
    fn is_other_disk(&self, path: &Path) -> Result<bool> {
        let is_link = path.is_symlink() && !path.is_file();
        Ok(is_link || files::resolve(path)?.is_some_and(|real| self.mounts.contains(&real)))
    }

    fn mount_inside(&self, path: &Path) -> Result<Option<PathBuf>> {
        Ok(files::resolve(path)?.and_then(|real| self.mounts.below(&real).next().map(Path::to_owned)))
    }

    /// Deletes each path.
    pub fn delete(&self) -> impl Iterator<Item = Result<()>> {
        self.doomed.iter().map(|path| {
            // The link to a container's log dangles once the log is deleted.
            if path.is_symlink() && path.extension().is_some_and(|extension| extension == "log") {
                fs::remove_file(path).map_err(Error::file("remove", path))?;
            }
            files::remove(path)
        })
    }
}

fn name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// The resolved folders that hold the mounts of pods' volumes and of local volumes' images.
pub fn volume_folders(kubelet: &Path) -> Result<Vec<PathBuf>> {
    let mut local = files::entries(&kubelet.join(LOCAL_VOLUMES))?;
    local.retain(|folder| Kind::of(&name(folder)) == Kind::Image || name(folder) == ".new");
    let all = VOLUME_DIRS.iter().map(|name| kubelet.join(name)).chain(local);
    all.filter_map(|folder| files::resolve(&folder).transpose()).collect()
}

/// Unmounts the volumes of pods.
pub fn unmount_volumes(kubelet: &Path) -> Result<()> {
    for folder in volume_folders(kubelet)? {
        let listed = Mounts::read()?;
        for _ in listed.below(&folder) {
            // One unmount can take others with it.
            let mounts = Mounts::read()?;
            let Some(outermost) = mounts.below(&folder).min() else { break };
            detach(outermost, mounts.below(outermost).next().is_some())
                .map_err(|errno| Error::file("unmount", outermost)(errno.into()))?;
        }
    }
    Ok(())
}

/// Detaches a mount, also one whose server does not answer.
fn detach(point: &Path, has_submounts: bool) -> nix::Result<()> {
    if has_submounts {
        // A recursive bind mount shares its submounts with the host's folder, where they must stay mounted.
        mount(None::<&str>, point, None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)?;
    }
    umount2(point, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW)
}

/// Root's kubeconfig, if it is still a copy of `admin.conf`.
pub fn root_kubeconfig_copy(paths: &HostPaths) -> Option<PathBuf> {
    let admin = fs::read(paths.admin_conf()).ok()?;
    (fs::read(ROOT_KUBECONFIG).ok()? == admin).then(|| ROOT_KUBECONFIG.into())
}

/// Removes the host's credentials and the kernel's settings.
pub fn remove_configuration(paths: &HostPaths, is_node: bool) -> Result<()> {
    let credentials = root_kubeconfig_copy(paths).into_iter().chain(paths.credentials(is_node));
    credentials.chain(KERNEL_FILES.map(Into::into)).try_for_each(|path| files::remove(&path))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// A temporary folder with files, links (`LINK>TARGET`) and pretended mount points (`@PATH`).
    struct Tree(tempfile::TempDir, Cleanup);

    impl Tree {
        fn new(entries: &str, config: &str) -> Self {
            let folder = tempfile::tempdir().unwrap();
            let (root, mut table) = (folder.path().canonicalize().unwrap(), String::new());
            for entry in entries.split(' ') {
                if let Some(point) = entry.strip_prefix('@') {
                    table += &format!("disk {} ext4\n", root.join(point).display());
                } else if let Some((link, target)) = entry.split_once('>') {
                    fs::create_dir_all(root.join(link).parent().unwrap()).unwrap();
                    symlink(root.join(target), root.join(link)).unwrap();
                } else {
                    pki::write(&root.join(entry), "", pki::Mode::Public).unwrap();
                }
            }
            let config = config.replace("ROOT", &folder.path().to_string_lossy());
            Self(folder, Cleanup::new(Mounts::parse(table.as_bytes()), config))
        }

        fn path(&self, name: &str) -> PathBuf {
            self.0.path().join(name)
        }

        #[track_caller]
        fn expect(&self, kept: &str, deleted: &str) {
            self.1.delete().for_each(Result::unwrap);
            let exists = |name: &str| self.path(name).symlink_metadata().is_ok();
            kept.split_whitespace().for_each(|name| assert!(exists(name), "{name} was deleted"));
            deleted.split_whitespace().for_each(|name| assert!(!exists(name), "{name} was kept"));
        }
    }

    #[track_caller]
    fn kubelet(entries: &str, kept: &str, deleted: &str) {
        let mut tree = Tree::new(entries, "");
        tree.1.add_kubelet(&tree.path("k")).unwrap();
        tree.expect(kept, deleted);
    }

    #[test]
    fn the_operators_disks_links_and_files_stay() {
        kubelet("k/pods/a k/other", "", "k");
        kubelet("k/pods/a k/local-volumes/v/a", "k/local-volumes/v/a", "k/pods");
        kubelet("data/pods/a data/theirs k>data", "k data/theirs", "data/pods");
        kubelet("k/pki/a k/theirs @k", "k/theirs", "k/pki");
        kubelet("k/pki/a k/local-volumes/v/a @k/local-volumes", "k/local-volumes/v/a", "k/pki");
        kubelet("k/local-volumes/v/a @k/local-volumes/v", "k/local-volumes/v/a", "");
        kubelet("data/v/a k/local-volumes>data", "k/local-volumes/v/a", "");
        kubelet("k/pki/a k/local-volumes>unmounted", "k/local-volumes", "k/pki");
        kubelet("home/a k/home>home k/x/y/a @k/x/y", "k/home/a k/x/y/a", "");
        kubelet("data/uid/a k/pods>data", "k/pods", "data/uid");
    }

    #[test]
    fn a_mount_in_a_folder_of_ours_is_named() {
        let mut tree = Tree::new("k/pki/disk/a @k/pki/disk k/config.yaml", "");
        tree.1.add_kubelet(&tree.path("k")).unwrap();
        tree.expect("k/pki/disk/a", "k/config.yaml");
        let error = tree.1.blocked[0].to_string();
        assert!(error.contains("k/pki/disk is a mount point"), "{error}");
    }

    #[test]
    fn a_file_that_the_configuration_names_stays_unless_it_is_a_key_of_the_cluster() {
        let config = "kube-apiserver-arg: [--oidc-ca-file=ROOT/pki/oidc.crt, --x=ROOT/pki/ca.key]";
        let mut tree = Tree::new("pki/oidc.crt pki/ca.key pki/etcd/ca.key pki/other", config);
        tree.1.add_pki(&tree.path("pki")).unwrap();
        tree.expect("pki/oidc.crt", "pki/ca.key pki/etcd pki/other");
    }

    #[test]
    fn only_the_logs_of_pods_are_deleted() {
        let links = "containers/p.log>pods/n_p_1/c/0.log containers/other.log>syslog";
        let mut tree = Tree::new(&format!("pods/n_p_1/c/0.log pods/theirs/a syslog {links}"), "");
        tree.1.add_logs(&tree.path("pods")).unwrap();
        tree.expect("pods/theirs/a containers/other.log", "pods/n_p_1 containers/p.log");
    }

    #[test]
    fn every_name_in_the_state_folder_is_known() {
        let pattern = regex::Regex::new(&format!("\"{RECORDS_DIR}/([a-z.-]+)")).unwrap();
        let mut paths = vec![Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")];
        while let Some(path) = paths.pop() {
            paths.extend(files::entries(&path).unwrap_or_default());
            let text = fs::read_to_string(&path).unwrap_or_default();
            for found in pattern.captures_iter(&text) {
                assert!(
                    STATE_NAMES.contains(&&found[1]),
                    "add {} of {} to STATE_NAMES",
                    &found[1],
                    path.display()
                );
            }
        }
    }
}
