//! Flags of chattr(1) and SELinux labels, as `lsattr` and `getfattr` show them after a move or a copy.

use rustix::fs::{XattrFlags, lgetxattr, lsetxattr};

use super::*;
use crate::{
    folders::{copy, tests::locally, transfer::wire::Flagged},
    os::tree,
};

const SELINUX: &str = "security.selinux";
const FLAGS: [(&str, &str); 4] = [("sealed/file", "i"), ("sealed", "i"), ("log", "a"), ("cache", "SdA")];

/// Creates files with flags.
pub(super) fn create_flagged(root: &Path) {
    fs::create_dir(root.join("sealed")).unwrap();
    ["sealed/file", "log", "cache"].iter().for_each(|name| fs::write(root.join(name), "x").unwrap());
    FLAGS.iter().for_each(|(name, flags)| chattr(&format!("+{flags}"), &root.join(name)));
}

pub(super) fn chattr(change: &str, path: &Path) {
    program::output("chattr", &[change], &[path]).unwrap();
}

fn lsattr(path: &Path) -> String {
    let printed = program::output("lsattr", &["-d"], &[path]).unwrap();
    printed.split(' ').next().unwrap().chars().filter(|flag| "iaSdA".contains(*flag)).collect()
}

pub(super) fn assert_flagged(root: &Path) {
    assert_eq!(
        FLAGS.map(|(name, _)| (name, lsattr(&root.join(name)))),
        FLAGS.map(|(name, flags)| (name, flags.into()))
    );
}

#[test]
#[ignore = "needs root, Btrfs and chattr"]
fn a_move_keeps_flags_and_labels() {
    for name in [DIRECTORY, IMAGE] {
        with_move(name, |moving| {
            let label = b"system_u:object_r:container_file_t:s0:c1,c2\0";
            moving.write("plain", 1);
            lsetxattr(moving.files.join("plain"), SELINUX, label, XattrFlags::empty()).unwrap();
            create_flagged(&moving.files);
            chattr("+i", &moving.files.join("plain"));
            moving.round(false);
            chattr("-i", &moving.files.join("plain"));
            moving.round(false);
            moving.finish();
            let moved = folders::data(&folder(&moving.to.root, name));
            assert_flagged(&moved);
            assert_eq!(lsattr(&moved.join("plain")), "");
            let mut found = [0; 100];
            let length = lgetxattr(moved.join("plain"), SELINUX, &mut found).unwrap();
            assert_eq!(&found[..length], label);
            remove(&moving.from.root, &moving.from.pods, name, Duration::ZERO).unwrap();
        });
    }
}

#[test]
#[ignore = "needs root, Btrfs and chattr"]
fn an_image_with_a_locked_root_is_moved_and_leaves_no_snapshot() {
    with_move(IMAGE, |moving| {
        moving.write("file", 1);
        chattr("+a", &moving.files);
        moving.round(false);
        moving.finish();
        assert_eq!(lsattr(&folders::data(&folder(&moving.to.root, IMAGE))), "a");
        moving.restart_source();
        assert_eq!(Image(&folder(&moving.from.root, IMAGE)).snapshots().count(), 0);
    });
}

#[test]
#[ignore = "needs root and chattr"]
fn a_directory_with_a_locked_root_is_moved_deleted_and_taken_back() {
    for flag in ["i", "a"] {
        with_move(DIRECTORY, |moving| {
            let Space { root, pods, .. } = &moving.from;
            moving.write("file", 1);
            chattr(&format!("+{flag}"), &moving.files);
            moving.finish();
            assert_eq!(lsattr(&folder(&moving.to.root, DIRECTORY)), flag);
            remove(root, pods, DIRECTORY, Duration::from_secs(3600)).unwrap();
            assert!(!moving.files.exists());
            folders::restore(root, DIRECTORY).unwrap();
            assert_eq!(lsattr(&moving.files), flag);
            remove(root, pods, DIRECTORY, Duration::ZERO).unwrap();
            assert!(!moving.files.exists());
        });
    }
}

#[test]
#[ignore = "needs root and chattr"]
fn a_disk_that_lacks_a_flag_refuses_the_move() {
    with_move(DIRECTORY, |moving| {
        let to = moving.to.root.with_file_name("memory");
        fs::create_dir(&to).unwrap();
        crate::folders::tests::tmpfs(&to, Some(1024 * MIB)).unwrap();
        let moving = Move::new(&moving.from.root, &to, DIRECTORY);
        create_flagged(&moving.files);
        moving.close();
        assert_fails(moving.receive(&moving.changes(true).unwrap()), "\"cache\" cannot get its flags");
        assert!(!folder(&to, DIRECTORY).exists() && !moving.partial().exists());
        assert_flagged(&moving.files);
    });
}

#[test]
#[ignore = "needs root, Btrfs and chattr"]
fn snapshots_and_clones_keep_flags() {
    on_own_disk(1024 * MIB, |place| {
        let root = &place.join("disk");
        mount_ext4(root, 2048 * MIB);
        let space = space(root);
        for (from, to) in [("a.image", "b"), ("c", "d.image")] {
            create(root, from).unwrap();
            let source = folders::Hold::open(root, from).unwrap();
            create_flagged(&folders::data(&source.0));
            chattr("+i", &folders::data(&source.0));
            let snapshot = format!("of-{to}.snapshot");
            locally(&space, from, &snapshot, 0).unwrap();
            for (from, to) in [(from, to), (&snapshot, &format!("from-snapshot-{to}"))] {
                locally(&space, from, to, 128 * MIB).unwrap();
                let copy = folders::Hold::open(root, to).unwrap();
                let files = folders::data(&copy.0);
                assert_flagged(&files);
                assert_eq!(lsattr(&files), "i");
                // A pod's fsGroup leaves the locked files alone.
                tree::set_ownership(&files, 4321, tree::GroupAccess::Write, &false.into()).unwrap();
                assert_eq!(
                    ["log", "cache"].map(|name| fs::metadata(files.join(name)).unwrap().gid()),
                    [0, 4321]
                );
            }
            let archive = folder(root, &snapshot).join("volume.tar");
            let listed = program::output("sh", &["-c", "tar --list --file $0 2>&1"], &[&archive]).unwrap();
            assert_eq!(
                listed, "./\n./cache\n./log\n./sealed/\n./sealed/file\n",
                "tar alone reads it, as 1.0.0 does"
            );
        }
    });
}

#[test]
#[ignore = "needs root and chattr"]
fn a_disk_that_lacks_a_flag_still_gets_a_backup() {
    with_move(DIRECTORY, |moving| {
        create_flagged(&moving.files);
        let to = moving.to.root.with_file_name("memory");
        fs::create_dir(&to).unwrap();
        nix::mount::mount(Some("tmpfs"), &to, Some("tmpfs"), nix::mount::MsFlags::empty(), None::<&str>)
            .unwrap();
        let backup = copy::Source::open(&moving.from, DIRECTORY, true).unwrap();
        let (input, output) = program::pipe().unwrap();
        let size = copy::Size { bytes: 0, may_grow: false };
        let (written, read) =
            together(|| backup.write(output), || copy::import(&space(&to), "b", size, input));
        written.and(read).unwrap();
        assert_eq!(fs::read_to_string(folder(&to, "b").join("cache")).unwrap(), "x");
        assert_eq!(["cache", "log"].map(|name| lsattr(&folder(&to, "b").join(name))), ["dA", "a"]);
    });
}

#[test]
#[ignore = "needs root and chattr"]
fn a_list_changes_no_file_outside_its_copy() {
    on_own_disk(MIB, |place| {
        let (copy, outside) = (place.join("copy"), place.join("outside"));
        fs::create_dir(&copy).unwrap();
        fs::write(&outside, "x").unwrap();
        std::os::unix::fs::symlink(place, copy.join("up")).unwrap();
        std::os::unix::fs::symlink(&outside, copy.join("link")).unwrap();
        for path in ["../outside", "up/outside", "link", outside.to_str().unwrap()] {
            let mut list = folders::transfer::flags::List::default();
            list.add(vec![Flagged { path: path.into(), flags: rustix::fs::IFlags::IMMUTABLE.bits() }])
                .unwrap();
            assert_fails(list.apply(&copy), "cannot get its flags");
        }
        tree::remove(&copy).unwrap();
        assert_eq!(lsattr(&outside), "");
    });
}
