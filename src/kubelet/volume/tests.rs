//! Tests that a pod's teardown leaves persistent data intact, with real mounts in a private mount namespace.

use std::os::unix::fs::symlink;

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};

use super::*;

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
        tmpfs(&path, None, 0o755).unwrap();
        change(&path, MsFlags::MS_SHARED);
        test(&path);
    };
    std::thread::spawn(run).join().unwrap();
}

fn bind(source: &Path, target: &Path) {
    fs::create_dir_all(target).unwrap();
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
}

#[test]
fn pod_cleanup_keeps_the_data_of_mounted_volumes() {
    in_own_namespace(|place| {
        let (data, pod) = (place.join("data"), place.join("pods/uid-1"));
        fs::create_dir_all(data.join("part")).unwrap();
        fs::create_dir_all(data.join("part/disk")).unwrap();
        // A separate file system inside the volume.
        tmpfs(&data.join("part/disk"), None, 0o755).unwrap();
        for file in ["file", "part/file", "part/disk/file"] {
            fs::write(data.join(file), "x").unwrap();
        }
        fs::create_dir_all(pod.join(local::LINKS_DIR)).unwrap();
        symlink(&data, pod.join(local::LINKS_DIR).join("linked")).unwrap();
        bind(&data, &pod.join("volumes/kubernetes.io~nfs/mounted"));
        let target = pod.join("volume-subpaths/data/c/0");
        subpath::bind_now(&data, Path::new("part"), &target, &AtomicBool::new(false)).unwrap();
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
            tmpfs(&token, None, 0o755).unwrap();
        }
        assert!(mounts() == 1 && mountpoints::is_tmpfs(&token));
        // Earlier releases have piled up mounts.
        mount(Some("tmpfs"), &token, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        clear(&pod).unwrap();
        remove(&pod).unwrap();
        assert!(mounts() == 0 && !pod.exists());
    });
}

#[test]
fn local_volumes_wait_for_their_disk() {
    in_own_namespace(|root| {
        let (all, pods, disk) = (root.join("local-volumes"), root.join("pods"), root.join("disk"));
        let link = pods.join("uid-1").join(local::LINKS_DIR).join("data");
        fs::create_dir(&disk).unwrap();
        bind(&disk, &all);
        fs::write(local::acquire(root, "old", &link, true).unwrap().join("file"), "x").unwrap();
        local::release(&pods.join("uid-1"));
        nix::mount::umount(&all).unwrap();
        // A copy from before the move to the disk must not be taken for the volume.
        fs::create_dir(all.join("old")).unwrap();
        local::record_disk(root);
        for (name, is_new) in [("old", false), ("new", true)] {
            let error = local::acquire(root, name, &link, is_new).unwrap_err().to_string();
            assert!(error.contains(&format!("is not mounted: mount it at {}.", all.display())), "{error}");
        }
        assert!(matches!(local::remove(root, &pods, "old"), Err(local::RemoveError::Disk(_))));
        assert_eq!(fs::read_dir(&all).unwrap().count(), 1);
        bind(&disk, &all);
        assert_eq!(fs::read_to_string(all.join("old/file")).unwrap(), "x");
        local::remove(root, &pods, "old").unwrap();

        nix::mount::umount(&all).unwrap();
        fs::remove_file(root.join("local-volumes.mount")).unwrap();
        local::acquire(root, "new", &link, true).unwrap();
    });
}

#[test]
fn a_tmpfs_is_resized_unless_its_files_are_too_large() {
    in_own_namespace(|place| {
        let path = place.join("memory");
        fs::create_dir(&path).unwrap();
        tmpfs(&path, Some(2 << 20), 0o777).unwrap();
        fs::write(path.join("file"), vec![1; 3 << 19]).unwrap();
        for (wanted, expect) in [(8, 8), (1, 8), (4, 4)] {
            memory::resize(&path, wanted << 20).unwrap();
            let stat = nix::sys::statvfs::statvfs(&path).unwrap();
            assert_eq!(stat.blocks() * stat.fragment_size(), expect << 20);
        }
    });
}
