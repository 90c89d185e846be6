//! Tests of subPaths and of a pod's teardown, with real mounts in a private mount namespace.

use std::{
    os::unix::fs::{MetadataExt, symlink},
    sync::atomic::AtomicBool,
};

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};

use super::{memory::tmpfs, subpath::SubPath, *};

/// Runs the test in its own mount namespace, on a shared mount as under systemd.
fn in_own_namespace(test: impl FnOnce(&Path) + Send + 'static) {
    assert!(nix::unistd::geteuid().is_root(), "this test mounts file systems: run it as root");
    let place = tempfile::tempdir().unwrap();
    let path = place.path().to_owned();
    let run = move || {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        let change =
            |path: &Path, flags| mount(None::<&str>, path, None::<&str>, flags, None::<&str>).unwrap();
        change(Path::new("/"), MsFlags::MS_REC | MsFlags::MS_PRIVATE);
        tmpfs(&path, None).unwrap();
        change(&path, MsFlags::MS_SHARED);
        test(&path);
    };
    std::thread::spawn(run).join().unwrap();
}

fn bind(source: &Path, target: &Path) {
    fs::create_dir_all(target).unwrap();
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
}

fn sub_path(volume: &Path, part: &str, target: &Path) -> Result<()> {
    let wanted =
        SubPath { volume: volume.into(), part: part.into(), target: target.into(), user: "v".into() };
    wanted.mount_now(&AtomicBool::new(false))
}

#[test]
#[ignore = "needs root"]
fn sub_paths_follow_symlinks_only_inside_the_volume() {
    in_own_namespace(|place| {
        let (volume, target) = (place.join("volume"), place.join("target"));
        for directory in ["volume/dir", "out"] {
            fs::create_dir_all(place.join(directory)).unwrap();
        }
        fs::write(volume.join("file"), "x").unwrap();
        chmod(&volume, 0o3751).unwrap();
        for (name, to) in [("near", "dir"), ("back", "../volume/dir"), ("up", "../out"), ("dangling", "none")]
        {
            symlink(to, volume.join(name)).unwrap();
        }
        symlink(volume.join("dir"), volume.join("absolute")).unwrap();
        let outside = "failed to prepare subPath for v: a symlink leaves the volume";
        for (part, expect) in [
            (".", Ok("")),
            ("file", Ok("file")),
            ("./new//dir/", Ok("new/dir")),
            ("near/a", Ok("dir/a")),
            ("back/b", Ok("dir/b")),
            ("absolute/c", Ok("dir/c")),
            ("up", Err(outside)),
            ("up/new", Err(outside)),
            ("dangling", Err("failed to create subPath directory for v")),
            ("/a", Err("error SubPath `/a` must not be an absolute path")),
            ("a/../b", Err("unable to provision SubPath `a/../b`: must not contain '..'")),
        ] {
            let inode = |path: &Path| fs::metadata(path).unwrap().ino();
            match (sub_path(&volume, part, &target), expect) {
                (Ok(()), Ok(real)) => assert_eq!(inode(&target), inode(&volume.join(real)), "{part}"),
                (Err(error), Err(text)) => assert!(error.chain().starts_with(text), "{}", error.chain()),
                other => panic!("{part}: {other:?}"),
            }
        }
        for made in ["new", "new/dir", "dir/a"] {
            assert_eq!(fs::metadata(volume.join(made)).unwrap().mode() & 0o7777, 0o3751, "{made}");
        }
        assert_eq!(fs::read_dir(place.join("out")).unwrap().count(), 0);
    });
}

#[test]
#[ignore = "needs root"]
fn a_sub_path_that_is_swapped_for_a_symlink_stays_inside() {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    in_own_namespace(|place| {
        let [volume, part, link, out, target] =
            ["volume", "volume/part", "volume/link", "out", "target"].map(|name| place.join(name));
        fs::create_dir_all(part.join("inside")).unwrap();
        fs::create_dir(&out).unwrap();
        symlink(&out, &link).unwrap();
        let mount_often = || {
            let mounted =
                std::iter::repeat_with(|| sub_path(&volume, "part", &target)).take(1_000_000).flatten();
            mounted.take(100).filter(|()| target.join("inside").exists()).count()
        };
        std::thread::scope(|scope| {
            let mounting = scope.spawn(mount_often);
            while !mounting.is_finished() {
                renameat_with(CWD, &part, CWD, &link, RenameFlags::EXCHANGE).unwrap();
            }
            assert_eq!(mounting.join().unwrap(), 100);
        });
    });
}

#[test]
#[ignore = "needs root"]
fn mount_options_add_to_those_of_the_source() {
    in_own_namespace(|place| {
        let (data, target) = (place.join("data"), place.join("target"));
        fs::create_dir(&data).unwrap();
        mount(Some("tmpfs"), &data, Some("tmpfs"), MsFlags::MS_NODEV, None::<&str>).unwrap();
        bind::path(&data, &target, &AtomicBool::new(false)).unwrap();
        bind::restrict(&target, bind::flags(&["noexec", "ro,noatime", "discard"].map(String::from))).unwrap();
        let expect = MsFlags::MS_NODEV | MsFlags::MS_NOEXEC | MsFlags::MS_RDONLY | MsFlags::MS_NOATIME;
        assert_eq!([&data, &target].map(|path| bind::flags_of(path).unwrap()), [MsFlags::MS_NODEV, expect]);
    });
}

#[test]
#[ignore = "needs root"]
fn pod_cleanup_keeps_the_data_of_mounted_volumes() {
    in_own_namespace(|place| {
        let (data, pod) = (place.join("data"), place.join("pods/uid-1"));
        fs::create_dir_all(data.join("part")).unwrap();
        fs::create_dir_all(data.join("part/disk")).unwrap();
        // A separate file system inside the volume.
        tmpfs(&data.join("part/disk"), None).unwrap();
        for file in ["file", "part/file", "part/disk/file"] {
            fs::write(data.join(file), "x").unwrap();
        }
        links::set(&links::path(&pod, "linked"), &data).unwrap();
        bind(&data, &pod.join("volumes/kubernetes.io~nfs/mounted"));
        let local = pod.join("volumes/kubernetes.io~local-volume/pv");
        bind::path(&data, &local, &AtomicBool::new(false)).unwrap();
        sub_path(&local, "part", &pod.join("volume-subpaths/data/c/0")).unwrap();
        assert!(pod.join("volume-subpaths/data/c/0/disk/file").exists());

        // As if the unmounts had failed: removal must not enter a mount.
        for part in ["volumes", "volume-subpaths"] {
            let error = remove(&pod.join(part)).unwrap_err().chain();
            assert!(error.ends_with("something is still mounted in it"), "{error}");
        }
        clear(&pod).unwrap();
        remove(&pod).unwrap();
        assert!(!pod.exists());
        for file in ["file", "part/file", "part/disk/file"] {
            assert_eq!(fs::read_to_string(data.join(file)).unwrap(), "x", "{file}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn linked_directories_get_one_mount_and_are_cleared() {
    in_own_namespace(|place| {
        for directory in ["disk/kubelet", "disk/pods"] {
            fs::create_dir_all(place.join(directory)).unwrap();
        }
        symlink(place.join("disk/kubelet"), place.join("kubelet")).unwrap();
        symlink("../pods", place.join("kubelet/pods")).unwrap();
        let pod = place.join("kubelet/pods/uid-1");
        let token = pod.join("volumes/kubernetes.io~projected/token");
        fs::create_dir_all(&token).unwrap();
        let mounts = || {
            mountpoints::all()
                .unwrap()
                .iter()
                .filter(|one| one.ends_with("token") && one.starts_with(place))
                .count()
        };
        for _ in 0..3 {
            tmpfs(&token, None).unwrap();
        }
        assert!(mounts() == 1 && mountpoints::is_tmpfs(&token));
        // Mounts may have piled up.
        mount(Some("tmpfs"), &token, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        clear(&pod).unwrap();
        remove(&pod).unwrap();
        assert!(mounts() == 0 && !pod.exists());
    });
}

#[test]
#[ignore = "needs root"]
fn a_tmpfs_is_resized_unless_its_files_are_too_large() {
    in_own_namespace(|place| {
        let path = place.join("memory");
        fs::create_dir(&path).unwrap();
        tmpfs(&path, Some(2 << 20)).unwrap();
        fs::write(path.join("file"), vec![1; 3 << 19]).unwrap();
        for (wanted, expect) in [(8, 8), (1, 8), (4, 4)] {
            memory::resize(&path, wanted << 20).unwrap();
            let stat = nix::sys::statvfs::statvfs(&path).unwrap();
            assert_eq!(stat.blocks() * stat.fragment_size(), expect << 20);
        }
    });
}
