//! Folders that are directories or snapshots, and the helpers of all tests of folders.

mod images;
mod imports;
mod labelling;
mod tenants;

use std::{
    os::unix::fs::{MetadataExt, PermissionsExt, symlink},
    sync::atomic::AtomicBool,
    time::Duration,
};

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};
use volume_model::disk::{Label, Relabel, Role};

use super::{
    admission::Request,
    lifecycle::{remove, tidy},
    space::Space,
    target::{Size, Target},
    *,
};
use crate::os::{mountpoints, program, tree};

pub(super) const MIB: u64 = 1 << 20;

pub(crate) fn space(root: &Path) -> Space {
    Space::new(root, &root.join("pods"), |_, _| 0)
}

pub(crate) fn create(root: &Path, name: &str) -> Result<()> {
    create_empty(&space(root), name, 128 * MIB)
}

pub(crate) fn create_empty(space: &Space, name: &str, bytes: u64) -> Result<()> {
    match Target::begin(space, name, Size { bytes, may_grow: false }, labels::read(&space.root, name)?)? {
        Some(target) => target.commit(),
        None => Ok(()),
    }
}

pub(crate) fn locally(space: &Space, from: &str, to: &str, bytes: u64) -> Result<()> {
    copy::duplicate(space, from, to, Size { bytes, may_grow: false })
}

pub(crate) fn label(role: Role) -> Label {
    Label { volume: "pv".into(), claim: None, capacity: 96 * MIB, generation: 0, role, standby: None }
}

pub(super) fn set_role(root: &Path, name: &str, role: Role) {
    let expected = labels::read(root, name).unwrap();
    lifecycle::relabel(root, name, &Relabel { expected, label: label(role) }).unwrap();
}

pub(crate) fn link(root: &Path, pod: &str) -> PathBuf {
    links::path(&root.join("pods").join(pod), "data")
}

fn request(name: &str, link: &Path) -> Request {
    Request {
        name: name.into(),
        link: link.into(),
        claim_links: vec![link.into()],
        label: label(Role::Current),
        bytes: 0,
        is_new: false,
        is_filling: false,
        is_unchecked: false,
    }
}

/// Makes a pod a user of an existing folder.
pub(crate) fn acquire(root: &Path, name: &str, link: &Path) -> Result<PathBuf> {
    request(name, link).acquire(&space(root), &AtomicBool::new(false))
}

pub(super) fn tmpfs(path: &Path, bytes: Option<u64>) -> nix::Result<()> {
    let size = bytes.map(|bytes| format!("size={bytes}"));
    mount(Some("tmpfs"), path, Some("tmpfs"), MsFlags::empty(), size.as_deref())
}

/// Runs a test on a tmpfs of this size. Its mounts and loop devices end with its mount namespace.
pub(super) fn on_own_disk(bytes: u64, test: impl FnOnce(&Path) + Send) {
    let place = tempfile::tempdir().unwrap();
    let run = || {
        unshare(CloneFlags::CLONE_NEWNS).expect("this test mounts file systems: run it as root");
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>).unwrap();
        tmpfs(place.path(), Some(bytes)).unwrap();
        test(place.path());
    };
    program::together(|| (), run);
}

pub(super) fn assert_fails<T>(outcome: Result<T>, expect: &str) {
    let Err(error) = outcome else { panic!("no failure with {expect:?}") };
    assert!(error.chain().contains(expect), "{}", error.chain());
}

#[test]
fn a_copy_has_the_files_with_their_properties() {
    let place = tempfile::tempdir().unwrap();
    let (root, space) = (place.path(), space(place.path()));
    create(root, "a").unwrap();
    let (a, b) = (folder(root, "a"), folder(root, "b"));
    fs::write(a.join("file"), "x").unwrap();
    fs::set_permissions(a.join("file"), fs::Permissions::from_mode(0o4604)).unwrap();
    fs::set_permissions(&a, fs::Permissions::from_mode(0o2770)).unwrap();
    fs::hard_link(a.join("file"), a.join("--help")).unwrap();
    symlink("/etc/passwd", a.join("link")).unwrap();
    fs::File::create(a.join("holes")).unwrap().set_len(1 << 30).unwrap();
    locally(&space, "a", "s.snapshot", 0).unwrap();
    fs::write(a.join("file"), "later").unwrap();
    // A repeated request changes nothing.
    locally(&space, "a", "s.snapshot", 0).unwrap();
    locally(&space, "s.snapshot", "b", 0).unwrap();

    let found = |name: &str| fs::metadata(b.join(name)).unwrap();
    assert_eq!(fs::read_to_string(b.join("file")).unwrap(), "x");
    assert_eq!((found("").mode() & 0o7777, found("file").mode() & 0o7777), (0o2770, 0o4604));
    assert_eq!(
        (found("--help").ino(), found("holes").len(), found("holes").blocks()),
        (found("file").ino(), 1 << 30, 0)
    );
    assert_eq!(fs::read_link(b.join("link")).unwrap(), Path::new("/etc/passwd"));
}

#[test]
fn a_copy_that_fails_leaves_nothing() {
    let place = tempfile::tempdir().unwrap();
    let (root, space) = (place.path(), space(place.path()));
    let refusal = |from| locally(&space, from, "b", 0).unwrap_err().to_string();
    assert!(refusal("a").contains("local volume a is missing"));
    create(root, "a").unwrap();
    acquire(root, "a", &links::path(&space.pods.join("uid-1"), "data")).unwrap();
    assert!(refusal("a").contains("only while no pod uses it"));
    create(root, "s.snapshot").unwrap();
    fs::write(folder(root, "s.snapshot").join(copy::ARCHIVE), "no archive".repeat(100)).unwrap();
    assert!(refusal("s.snapshot").contains("tar"));
    assert!(check(root, "b").is_err() && entries(&folder(root, CREATING_DIR)).count() == 0);

    fs::create_dir_all(folder(root, CREATING_DIR).join("killed/half")).unwrap();
    tidy(root, &space.pods).unwrap();
    assert_eq!(entries(&folder(root, CREATING_DIR)).count(), 0);
}

#[test]
fn a_folder_lives_as_long_as_a_pod_uses_it() {
    let place = tempfile::tempdir().unwrap();
    let (root, pods) = (place.path(), place.path().join("pods"));
    let link = links::path(&pods.join("uid-1"), "data");
    let missing = acquire(root, "pvc-1", &link).unwrap_err().to_string();
    assert!(missing.starts_with("local volume pvc-1 is missing") && !root.join(FOLDER).exists(), "{missing}");
    create(root, "pvc-1").unwrap();
    let folder = acquire(root, "pvc-1", &link).unwrap();
    assert_eq!(fs::metadata(&folder).unwrap().permissions().mode() & 0o7777, 0o777);
    fs::write(folder.join("file"), "x").unwrap();
    assert_eq!(acquire(root, "pvc-1", &link).unwrap(), folder);
    assert!(
        matches!(remove(root, &pods, "pvc-1", Duration::ZERO), Err(Error::InUse(pod)) if pod.ends_with("uid-1"))
    );
    assert!(remove(root, &pods, "pvc-2", Duration::ZERO).is_ok(), "removing a missing volume succeeds");

    tree::remove(&pods.join("uid-1")).unwrap();
    assert_eq!(fs::read_to_string(folder.join("file")).unwrap(), "x");
    // As if the kubelet had been killed while removing a directory of this name.
    let removed = root.join(FOLDER).join(REMOVING_DIR);
    fs::create_dir_all(removed.join("pvc-1/half")).unwrap();
    remove(root, &pods, "pvc-1", Duration::ZERO).unwrap();
    assert!(!folder.exists() && fs::read_dir(&removed).unwrap().count() == 0);
    fs::create_dir_all(removed.join("pvc-1/half")).unwrap();
    remove(root, &pods, "pvc-1", Duration::ZERO).unwrap();
    assert!(fs::read_dir(&removed).unwrap().count() == 0);
}

#[test]
#[ignore = "needs root and Btrfs"]
fn the_copy_of_a_directory_has_its_subvolumes_and_names_its_mounts() {
    on_own_disk(600 * MIB, |place| {
        let (disk, root) = (place.join("btrfs"), &place.join("disk"));
        fs::File::create(&disk).unwrap().set_len(512 * MIB).unwrap();
        fs::create_dir(root).unwrap();
        program::output("mkfs.btrfs", &["--quiet", "--mixed"], &[&disk]).unwrap();
        program::output("mount", &["-oloop"], &[&disk, root]).unwrap();
        create(root, "a").unwrap();
        let (space, nested) = (space(root), folder(root, "a").join("nested"));
        program::output("btrfs", &["subvolume", "create"], &[&nested]).unwrap();
        fs::create_dir_all(nested.join("deep/er")).unwrap();
        fs::write(nested.join("deep/er/file"), "kept").unwrap();
        locally(&space, "a", "s.snapshot", 0).unwrap();
        locally(&space, "s.snapshot", "b", 0).unwrap();
        assert_eq!(fs::read_to_string(folder(root, "b").join("nested/deep/er/file")).unwrap(), "kept");
        assert!(inventory::subvolumes(&space, "a").unwrap().is_empty());
        tmpfs(&nested.join("deep"), None).unwrap();
        assert_eq!(inventory::subvolumes(&space, "a").unwrap(), ["nested/deep"]);
        mountpoints::unmount(&nested.join("deep")).unwrap();
        remove(root, &space.pods, "a", Duration::ZERO).unwrap();
    });
}

#[test]
#[ignore = "needs root"]
fn local_volumes_wait_for_their_disk() {
    on_own_disk(MIB, |root| {
        let (all, pods, disk) = (root.join("local-volumes"), root.join("pods"), root.join("disk"));
        let link = links::path(&pods.join("uid-1"), "data");
        let bind = || mount(Some(&disk), &all, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
        fs::create_dir(&disk).unwrap();
        fs::create_dir(&all).unwrap();
        bind();
        create(root, "old").unwrap();
        fs::write(acquire(root, "old", &link).unwrap().join("file"), "x").unwrap();
        links::release(&pods.join("uid-1"));
        nix::mount::umount(&all).unwrap();
        // A copy from before the move to the disk must not be taken for the volume.
        fs::create_dir(all.join("old")).unwrap();
        record_disk(root);
        for refused in [acquire(root, "old", &link).map(drop), create(root, "new")] {
            let error = refused.unwrap_err().to_string();
            assert!(error.contains(&format!("is not mounted: mount it at {}.", all.display())), "{error}");
        }
        assert!(matches!(remove(root, &pods, "old", Duration::ZERO), Err(Error::DiskMissing(_))));
        assert_eq!(fs::read_dir(&all).unwrap().count(), 1);
        bind();
        assert_eq!(fs::read_to_string(all.join("old/file")).unwrap(), "x");
        remove(root, &pods, "old", Duration::ZERO).unwrap();

        nix::mount::umount(&all).unwrap();
        fs::remove_file(root.join("local-volumes.mount")).unwrap();
        create(root, "new").unwrap();
    });
}
