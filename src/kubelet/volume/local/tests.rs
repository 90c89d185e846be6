//! Folders that are directories or snapshots. Images need mounts, and are tested in `volume/tests.rs`.

use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};

use super::{space::Space, *};

pub(in crate::volume) fn space(root: &Path) -> Space {
    Space { root: root.into(), pods: root.join("pods"), thresholds: Vec::new() }
}

pub(in crate::volume) fn create(root: &Path, name: &str) -> Result<()> {
    copy::create_empty(&space(root), name, 0)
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
    copy::locally(&space, "a", "s.snapshot", 0).unwrap();
    fs::write(a.join("file"), "later").unwrap();
    // A repeated request changes nothing.
    copy::locally(&space, "a", "s.snapshot", 0).unwrap();
    copy::locally(&space, "s.snapshot", "b", 0).unwrap();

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
    let refusal = |from| copy::locally(&space, from, "b", 0).unwrap_err().to_string();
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
fn a_removed_volume_is_kept_until_it_expires_or_the_disk_is_short() {
    let place = tempfile::tempdir().unwrap();
    let (root, pods, hour) = (place.path(), place.path().join("pods"), Duration::from_secs(3600));
    for (name, hours) in [("c", 1), ("b", 3), ("a", 5), ("d", 7)] {
        create(root, name).unwrap();
        fs::write(folder(root, name).join("file"), name).unwrap();
        remove(root, &pods, name, hour * hours).unwrap();
        // The provisioner repeats a request whose answer was lost.
        remove(root, &pods, name, hour).unwrap();
        assert!(check(root, name).is_err());
    }
    let kept = || ["a", "b", "c", "d"].into_iter().filter(|name| is_in_trash(root, name)).collect::<String>();
    purge(root, Timestamp::now() + hour * 2, || false).unwrap();
    assert_eq!(kept(), "abd");
    purge(root, Timestamp::now(), || kept().len() > 2).unwrap();
    assert_eq!(kept(), "ad");
    assert!(restore(root, "b").unwrap_err().to_string().contains("is missing"));
    restore(root, "a").unwrap();
    acquire(root, "d", &links::path(&pods.join("uid-1"), "data")).unwrap();
    purge(root, Timestamp::MAX, || true).unwrap();
    assert_eq!(
        ["a", "d"].map(|name| fs::read_to_string(folder(root, name).join("file")).unwrap()),
        ["a", "d"]
    );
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
        matches!(remove(root, &pods, "pvc-1", Duration::ZERO), Err(RemoveError::InUse(pod)) if pod.ends_with("uid-1"))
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
