//! The kubelet on full or hung disks, with the fake runtime: it reports the cause, keeps existing data, serves other
//! pods, and recovers once there is space.

use std::{
    fs,
    io::{ErrorKind, Read, Write},
    os::fd::AsRawFd,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    time::Duration,
};

use k8s_openapi::api::core::v1::Pod;
use kubelet::{atomic_file, logs::rotate, set_up_volumes};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use serde_json::{Value, json};

use crate::fake_runtime::Fake;
use crate::support::{Kubelet, api::Api, context_at, until};

const TIMEOUT: Duration = Duration::from_secs(25);
const FULL: &str = "No space left on device";
/// A size in bytes that no longer fits on a disk after [`fill`].
const LARGE: usize = 256 << 10;

/// A file system on a temporary folder, unmounted with the test.
struct Disk(tempfile::TempDir);

impl Disk {
    fn new(kind: &str, options: &str) -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        let mounted = mount(Some(kind), disk.0.path(), Some(kind), MsFlags::empty(), Some(options));
        mounted.expect("this test needs root");
        disk
    }

    fn small() -> Self {
        Self::new("tmpfs", "size=4m")
    }

    fn at(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = umount2(self.0.path(), MntFlags::MNT_DETACH);
    }
}

/// Fills the directory's file system except for `left` bytes, until the returned file is dropped.
fn fill(folder: &Path, left: u64) -> fs::File {
    let mut filler = tempfile::tempfile_in(folder).unwrap();
    while filler.write_all(&[0; 4096]).is_ok() {}
    filler.set_len(filler.metadata().unwrap().len() - left).unwrap();
    filler
}

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name());
    let mut names: Vec<String> = entries.map(|name| name.into_string().unwrap()).collect();
    names.sort();
    names
}

/// A pod with one volume, of which its container mounts `part`.
fn pod(name: &str, mut volume: Value, part: &str) -> Pod {
    volume["name"] = "v".into();
    let metadata = json!({"name": name, "namespace": "default", "uid": uuid::Uuid::new_v4().to_string()});
    let mounts = json!([{"name": "v", "mountPath": "/v", "subPath": part}]);
    let container = json!({"name": "c", "image": "i", "volumeMounts": mounts});
    let spec = json!({"nodeName": "t1", "containers": [container], "volumes": [volume]});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_update_of_a_volume_waits_for_space() {
    let (disk, api) = (Disk::small(), Arc::new(Api::default()));
    let context = context_at(disk.0.path(), "", &[], Arc::new(Fake::default()), &api);
    let map = json!({"configMap": {"name": "settings"}});
    let secret = json!({"secret": {"secretName": "keys"}});
    for (source, key, value) in [(map, "greeting", &api.greeting), (secret, "password", &api.password)] {
        let pod = pod("p", source, "");
        let folder = set_up_volumes(&context, &pod, &[]).await.unwrap().remove(0).path;
        // A Secret volume has its own tmpfs.
        if key == "password" {
            mount(None::<&str>, &folder, None::<&str>, MsFlags::MS_REMOUNT, Some("size=4m")).unwrap();
        }
        let content = || fs::read_to_string(folder.join(key)).unwrap();
        let before = (names(&folder), content());
        for left in [0, 64 << 10] {
            let _full = fill(&folder, left);
            *value.lock() = before.1.clone();
            set_up_volumes(&context, &pod, &[]).await.expect("what is unchanged needs no space");
            *value.lock() = "x".repeat(LARGE);
            let error = set_up_volumes(&context, &pod, &[]).await.unwrap_err().chain();
            assert!(error.starts_with("MountVolume.SetUp failed for volume \"v\""), "{error}");
            assert!(error.contains(FULL), "{error}");
            assert_eq!((names(&folder), content()), before, "half a version would keep the disk full");
        }
        set_up_volumes(&context, &pod, &[]).await.unwrap();
        assert_eq!((names(&folder).len(), content().len()), (before.0.len(), LARGE));
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn rotation_on_a_full_disk_loses_no_log() {
    let disk = Disk::small();
    let log = disk.at("0.log");
    let reopen = async || fs::File::create(&log).map(drop);
    // Incompressible data.
    let old: Vec<u8> = std::iter::repeat_with(rand::random::<u8>).take(LARGE).collect();
    fs::write(disk.at("0.log.20200101-000000"), &old).unwrap();
    fs::write(&log, "second").unwrap();
    let full = fill(disk.0.path(), 64 << 10);
    let error = rotate(&log, 1, 5, reopen()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
    let files = names(disk.0.path());
    assert_eq!(files.len(), 3, "half a compressed file would keep the disk full: {files:?}");
    let contents: Vec<Vec<u8>> = files.iter().map(|name| fs::read(disk.at(name)).unwrap()).collect();
    assert!(contents == [&b""[..], &old[..], &b"second"[..]]);

    drop(full);
    // Rotated names have a resolution of one second, so this avoids a collision.
    fs::rename(disk.at(&files[2]), disk.at("0.log.20200102-000000")).unwrap();
    fs::write(&log, "third").unwrap();
    rotate(&log, 1, 5, reopen()).await.unwrap();
    for (name, expect) in
        [("0.log.20200101-000000.gz", &old[..]), ("0.log.20200102-000000.gz", &b"second"[..])]
    {
        let mut found = Vec::new();
        flate2::read::GzDecoder::new(fs::File::open(disk.at(name)).unwrap()).read_to_end(&mut found).unwrap();
        assert!(found == expect, "{name}");
    }
}

/// The kubelet uses these two functions to write CSI volume records, user ID ranges, the CNI configuration,
/// certificates and the kubeconfig.
#[test]
#[ignore = "needs root"]
fn state_on_a_full_disk_stays_intact() {
    for write in [atomic_file::write, atomic_file::write_private] {
        let disk = Disk::small();
        let (file, new) = (disk.at("state"), vec![1; LARGE]);
        write(&file, b"old").unwrap();
        for left in [0, 64 << 10] {
            let _full = fill(disk.0.path(), left);
            assert_eq!(write(&file, &new).unwrap_err().kind(), ErrorKind::StorageFull);
            assert_eq!(fs::read_to_string(&file).unwrap(), "old");
            assert_eq!(names(disk.0.path()), ["state"]);
            atomic_file::write(&file, b"old").expect("what is unchanged needs no space");
        }
        write(&file, &new).unwrap();
        assert!(fs::read(&file).unwrap() == new);
    }
}

/// Threads of this process that work on a volume.
fn threads() -> usize {
    let tasks = fs::read_dir("/proc/self/task").unwrap().flatten();
    tasks
        .filter(|task| fs::read_to_string(task.path().join("comm")).is_ok_and(|name| name == "volume\n"))
        .count()
}

/// A FUSE mount whose server never reads stands in for NFS. Tokio is single-threaded here, as in the kubelet.
#[tokio::test]
#[ignore = "needs root"]
async fn a_hung_volume_affects_only_its_pods() {
    let server = fs::File::options().read(true).write(true).open("/dev/fuse").expect("this test needs FUSE");
    let away = Disk::new("fuse", &format!("fd={},rootmode=40000,user_id=0,group_id=0", server.as_raw_fd()));
    // Closing the server fails all pending calls, so a frozen kubelet fails the test instead of hanging it.
    let (done, ended) = mpsc::channel::<()>();
    let server = std::thread::spawn(move || (ended.recv_timeout(4 * TIMEOUT), server).0);
    let (folder, api) = (tempfile::tempdir().unwrap(), Arc::new(Api::default()));
    let context = context_at(folder.path(), "", &[], Arc::new(Fake::with_images(&["i"])), &api);
    let path = away.0.path().display().to_string();
    api.data.lock().clone_from(&path);
    let pods = [
        pod("part", json!({"hostPath": {"path": path}}), "part"),
        pod("typed", json!({"hostPath": {"path": path, "type": "Directory"}}), ""),
        pod("claim", json!({"persistentVolumeClaim": {"claimName": "data"}}), ""),
    ];
    let kubelet = Kubelet::start(&context, pods.map(|pod| api.put(pod)).into());
    until("all three hang", TIMEOUT, || threads() == 3).await;

    let well = Arc::new(api.put(pod("well", json!({"emptyDir": {}}), "part")));
    kubelet.manager.on_change(&client::Change { old: None, new: Some(well) });
    let phase = |name: &str| api.pod(name).and_then(|pod| pod.status?.phase);
    until("another pod starts", TIMEOUT, || phase("well").as_deref() == Some("Running")).await;
    for name in ["well", "part", "typed", "claim"] {
        kubelet.delete(&context, &api, name).await;
    }
    kubelet.stop().await;
    until("one thread for each is left", TIMEOUT, || threads() == 3).await;
    done.send(()).expect("the kubelet was frozen");
    server.join().unwrap().unwrap();
    until("they end with the server", TIMEOUT, || threads() == 0).await;
}
