//! The files of a pod's volumes on the node. Modes, owners, paths and messages are those of Kubernetes' kubelet.

use std::{
    fs,
    os::unix::fs::{MetadataExt, symlink},
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use k8s_openapi::api::core::v1::Pod;
use kubelet::{context::Context, set_up_volumes};
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sys::{
        stat::{Mode, SFlag, mknod},
        statvfs::{FsFlags, statvfs},
    },
};
use serde_json::{Value, json};

use crate::fake_runtime::Fake;
use crate::support::{Kubelet, TIMEOUT, api::Api, context_at, pod, until};

const LOCAL: &str = "volumes/kubernetes.io~local-volume/pv1";

struct Node {
    context: Arc<Context>,
    api: Arc<Api>,
    folder: tempfile::TempDir,
}

impl Node {
    fn new() -> Self {
        let (folder, api) = (tempfile::tempdir().unwrap(), Arc::new(Api::default()));
        "/var/lib/kubelet/local-volumes/pv1".clone_into(&mut api.data.lock());
        Self { context: context_at(folder.path(), "", &[], Arc::new(Fake::default()), &api), api, folder }
    }

    fn directory(&self, pod: &Pod) -> PathBuf {
        self.context.config.pod_dir(pod.metadata.uid.as_deref().unwrap())
    }

    /// Sets up the volumes, and returns their paths.
    async fn set_up(&self, pod: &Pod) -> Result<Vec<PathBuf>, String> {
        let mounted = set_up_volumes(&self.context, pod, &[]).await.map_err(|error| error.chain())?;
        Ok(mounted.into_iter().map(|volume| volume.path).collect())
    }

    /// Lets a kubelet remove the directories of all pods.
    async fn clean_up(&self) {
        let kubelet = Kubelet::start(&self.context, Vec::new());
        let pods = self.context.config.root.join("pods");
        until("the pods are removed", TIMEOUT, || fs::read_dir(&pods).unwrap().count() == 0).await;
        kubelet.stop().await;
    }

    fn mounts(&self) -> Vec<PathBuf> {
        let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
        let points = table.lines().filter_map(|line| line.split(' ').nth(4)).map(PathBuf::from);
        points.filter(|point| point.starts_with(self.folder.path())).collect()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        for point in self.mounts().iter().rev() {
            let _ = umount2(point, MntFlags::MNT_DETACH);
        }
    }
}

/// A pod whose container mounts each volume at its name.
fn mounting(volumes: &Value, security: &Value) -> Pod {
    let mount = |volume: &Value| json!({"name": volume["name"], "mountPath": volume["name"]});
    let mounts: Vec<Value> = volumes.as_array().unwrap().iter().map(mount).collect();
    let container = json!({"name": "c", "image": "i", "volumeMounts": mounts});
    pod("p", json!({"securityContext": security, "volumes": volumes, "containers": [container]}))
}

fn claim(volume: &str, claim: &str, read_only: bool) -> Value {
    json!({"name": volume, "persistentVolumeClaim": {"claimName": claim, "readOnly": read_only}})
}

/// Mode, owner and group.
fn rights(path: &Path) -> String {
    let found = fs::metadata(path).unwrap();
    format!("{:o} {}:{}", found.mode() & 0o7777, found.uid(), found.gid())
}

#[tokio::test]
#[ignore = "needs root"]
async fn modes_and_owners() {
    let items =
        |key: &str| json!([{"key": key, "path": "./in//own", "mode": 0}, {"key": key, "path": "plain"}]);
    let field = json!({"path": "name", "fieldRef": {"fieldPath": "metadata.name"}});
    let volumes = json!([
        {"name": "map", "configMap": {"name": "settings", "items": items("greeting")}},
        {"name": "secret", "secret": {"secretName": "keys", "defaultMode": 0o500, "items": items("password")}},
        {"name": "downward", "downwardAPI": {"defaultMode": 0o600, "items": [field]}},
        {"name": "token", "projected": {"defaultMode": 0o404, "sources": [{"serviceAccountToken": {"path": "t"}}]}},
        {"name": "disk", "emptyDir": {}},
        {"name": "memory", "emptyDir": {"medium": "Memory"}}]);
    let contexts =
        [json!({}), json!({"runAsUser": 7}), json!({"fsGroup": 5}), json!({"runAsUser": 7, "fsGroup": 5})];
    let table = [
        ("..", ["750 0:0"; 4]),
        ("kubernetes.io~configmap/map", ["777 0:0", "777 0:0", "2777 0:5", "2777 0:5"]),
        ("kubernetes.io~configmap/map/in", ["755 0:0", "755 0:0", "2755 0:5", "2755 0:5"]),
        ("kubernetes.io~configmap/map/in/own", ["0 0:0", "0 0:0", "440 0:5", "440 0:5"]),
        ("kubernetes.io~configmap/map/plain", ["644 0:0", "644 0:0", "644 0:5", "644 0:5"]),
        ("kubernetes.io~secret/secret", ["1777 0:0", "1777 0:0", "3777 0:5", "3777 0:5"]),
        ("kubernetes.io~secret/secret/plain", ["500 0:0", "500 0:0", "540 0:5", "540 0:5"]),
        ("kubernetes.io~downward-api/downward", ["1777 0:0", "1777 0:0", "3777 0:5", "3777 0:5"]),
        ("kubernetes.io~downward-api/downward/name", ["600 0:0", "600 0:0", "640 0:5", "640 0:5"]),
        ("kubernetes.io~projected/token/..data", ["755 0:0", "755 0:0", "2755 0:5", "2755 0:5"]),
        ("kubernetes.io~projected/token/t", ["404 0:0", "600 7:0", "640 0:5", "640 7:5"]),
        ("kubernetes.io~empty-dir/disk", ["777 0:0", "777 0:0", "2777 0:5", "2777 0:5"]),
        ("kubernetes.io~empty-dir/memory", ["1777 0:0", "1777 0:0", "3777 0:5", "3777 0:5"]),
    ];
    let node = Node::new();
    for (column, security) in contexts.iter().enumerate() {
        let pod = mounting(&volumes, security);
        for update in ["first", "second"] {
            update.clone_into(&mut node.api.greeting.lock());
            update.clone_into(&mut node.api.password.lock());
            node.set_up(&pod).await.unwrap();
            for (path, expect) in table {
                let found = rights(&node.directory(&pod).join("volumes").join(path));
                assert_eq!(found, expect[column], "{path} with {security}, {update}");
            }
        }
    }
}

#[tokio::test]
async fn messages_of_failed_mounts() {
    let items = json!([{"key": "none", "path": "a"}]);
    let sources = json!([{"configMap": {"name": "a"}}, {"secret": {"name": "keys", "items": items}},
        {"configMap": {"name": "a"}}]);
    let field = json!({"path": "a", "resourceFieldRef": {"containerName": "x", "resource": "limits.cpu"}});
    let (setup, node) = ("MountVolume.SetUp failed for volume \"v\" : ", Node::new());
    "/none".clone_into(&mut node.api.data.lock());
    for (mut volume, step, cause) in [
        (json!({"secret": {"secretName": "a"}}), setup, "secret \"a\" not found"),
        (
            json!({"configMap": {"name": "settings", "items": items}}),
            setup,
            "configmap references non-existent config key: none",
        ),
        (
            json!({"projected": {"sources": sources}}),
            setup,
            "[configmap \"a\" not found, references non-existent secret key: none]",
        ),
        (json!({"downwardAPI": {"items": [field]}}), setup, "container x not found"),
        (
            claim("v", "data", false),
            "MountVolume.NewMounter initialization failed for volume \"pv1\" : ",
            "path \"/none\" does not exist",
        ),
        (
            json!({"rbd": {"image": "a", "monitors": []}}),
            "Unable to attach or mount volumes: unmounted volumes=[v], unattached volumes=[], failed to process volumes=[v]: ",
            "failed to get Plugin from volumeSpec for volume \"v\" err=no volume plugin matched",
        ),
    ] {
        volume["name"] = "v".into();
        let mut pod = mounting(&json!([volume]), &json!({}));
        assert_eq!(node.set_up(&pod).await, Err(format!("{step}{cause}")));
        pod.spec.as_mut().unwrap().containers[0].volume_mounts = None;
        assert_eq!(node.set_up(&pod).await, Ok(Vec::new()), "no container uses it");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_read_only_volume_has_the_mount_points_of_others() {
    let node = Node::new();
    let volumes =
        json!([{"name": "map", "configMap": {"name": "settings"}}, {"name": "disk", "emptyDir": {}}]);
    let mut pod = mounting(&volumes, &json!({"fsGroup": 5}));
    pod.spec.as_mut().unwrap().containers[0].volume_mounts.as_mut().unwrap()[1].mount_path =
        "/map/in/ner".into();
    for update in ["first", "second"] {
        update.clone_into(&mut node.api.greeting.lock());
        assert_eq!(rights(&node.set_up(&pod).await.unwrap()[0].join("in/ner")), "2755 0:5");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_claim_has_one_mount_that_is_read_only_if_nobody_writes() {
    let node = Node::new();
    for (read_only, is_writable) in [([true, false], true), ([true, true], false)] {
        let volumes = json!([claim("a", "data", read_only[0]), claim("b", "data", read_only[1])]);
        let pod = mounting(&volumes, &json!({}));
        let target = node.directory(&pod).join(LOCAL);
        assert_eq!(node.set_up(&pod).await.unwrap(), [target.clone(), target.clone()]);
        assert_eq!(node.mounts().iter().filter(|point| **point == target).count(), 1);
        assert_eq!(fs::write(target.join("file"), "x").is_ok(), is_writable);
    }
    node.clean_up().await;
    assert_eq!(fs::read_to_string(node.context.config.root.join("local-volumes/pv1/file")).unwrap(), "x");
}

#[tokio::test]
async fn only_mutable_objects_are_followed() {
    let node = Node::new();
    for (name, is_live) in [("settings", true), ("frozen", false)] {
        let pod = mounting(&json!([{"name": "v", "configMap": {"name": name}}]), &json!({}));
        assert_eq!(set_up_volumes(&node.context, &pod, &[]).await.unwrap()[0].live, is_live, "{name}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_secret_is_as_large_as_the_pods_memory() {
    let node = Node::new();
    let mut pod = mounting(&json!([{"name": "v", "secret": {"secretName": "keys"}}]), &json!({}));
    let resources = serde_json::from_value(json!({"limits": {"memory": "32Mi"}})).unwrap();
    pod.spec.as_mut().unwrap().containers[0].resources = resources;
    let found = statvfs(&node.set_up(&pod).await.unwrap()[0]).unwrap();
    assert_eq!(found.blocks() * found.fragment_size(), 32 << 20);
    assert!(!found.flags().intersects(FsFlags::ST_NOSUID | FsFlags::ST_NODEV));
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_raw_device_is_linked() {
    let node = Node::new();
    let device = node.folder.path().join("device");
    mknod(&device, SFlag::S_IFBLK, Mode::empty(), 0).unwrap();
    *node.api.data.lock() = device.display().to_string();
    let container = json!({"name": "c", "volumeDevices": [{"name": "v", "devicePath": "/dev/v"}]});
    let pod = pod("p", json!({"volumes": [claim("v", "raw", false)], "containers": [container]}));
    let link = node.directory(&pod).join("volumeDevices/kubernetes.io~local-volume/pv-raw");
    assert_eq!(fs::read_link(&node.set_up(&pod).await.unwrap()[0]).unwrap(), device);
    assert!(link.is_symlink());
    node.clean_up().await;
    assert!(device.exists());
}

/// Detaches a loop device when it is dropped.
struct Loop(String);

impl Drop for Loop {
    fn drop(&mut self) {
        let _ = Command::new("losetup").args(["--detach", &self.0]).status();
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn only_a_blank_device_is_formatted() {
    let node = Node::new();
    let image = node.folder.path().join("image");
    fs::File::create(&image).unwrap().set_len(8 << 20).unwrap();
    let made = Command::new("losetup").args(["--find", "--show"]).arg(&image).output().unwrap();
    let device = Loop(String::from_utf8(made.stdout).unwrap().trim().to_owned());
    node.api.data.lock().clone_from(&device.0);
    let set_up = async |read_only: bool| {
        node.set_up(&mounting(&json!([claim("v", "data", read_only)]), &json!({"fsGroup": 5}))).await
    };
    let run = |program: &str, more: &[&str]| {
        assert!(
            Command::new(program).args(more).arg(&device.0).output().unwrap().status.success(),
            "{program}"
        );
    };
    assert!(set_up(true).await.is_err(), "a reader formats nothing");
    run("mkswap", &[]);
    assert!(set_up(false).await.is_err(), "the device has other data");
    run("wipefs", &["--all"]);
    node.clean_up().await;
    let first = set_up(false).await.unwrap().remove(0);
    assert_eq!(rights(&first), "2775 0:5");
    fs::write(first.join("file"), "x").unwrap();
    assert!(set_up(true).await.unwrap()[0].join("file").exists(), "a second pod shares it");
    node.clean_up().await;
    assert!(set_up(false).await.unwrap()[0].join("file").exists());
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_running_pod_keeps_its_mounts_and_a_public_token() {
    let node = Node::new();
    let volumes = json!([claim("share", "nfs", false),
        {"name": "token", "projected": {"sources": [{"serviceAccountToken": {"path": "t"}}]}}]);
    let mut pod = mounting(&volumes, &json!({"runAsUser": 0}));
    let status = json!({"containerStatuses": [{"name": "c", "containerID": "containerd://1"}]});
    pod.status = serde_json::from_value(status).unwrap();
    let volumes = node.directory(&pod).join("volumes");
    let export = node.folder.path().join("export");
    let nfs = volumes.join("kubernetes.io~nfs/pv-nfs");
    let second = volumes.join("kubernetes.io~persistent-claim/share");
    let token = volumes.join("kubernetes.io~projected/token");
    for directory in [&export, &nfs, &second, &token] {
        fs::create_dir_all(directory).unwrap();
    }
    for target in [&nfs, &second] {
        mount(Some(&export), target, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
    }
    fs::write(export.join("file"), "kept").unwrap();
    mount(Some("tmpfs"), &token, Some("tmpfs"), MsFlags::empty(), Some("mode=777")).unwrap();
    fs::create_dir(token.join("..old")).unwrap();
    fs::write(token.join("..old/t"), "old").unwrap();
    symlink("..old", token.join("..data")).unwrap();
    symlink("..data/t", token.join("t")).unwrap();

    assert_eq!(node.set_up(&pod).await.unwrap(), [&nfs, &token].map(PathBuf::clone));
    assert_eq!(node.mounts().len(), 3, "nothing hides a container's files");
    assert_eq!(fs::read_to_string(token.join("t")).unwrap(), "a-token");
    assert_eq!(rights(&token.join("t")), "644 0:0", "a process that has left root can still read it");

    node.clean_up().await;
    assert_eq!(node.mounts(), Vec::<PathBuf>::new());
    assert_eq!(fs::read_to_string(export.join("file")).unwrap(), "kept");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_pod_keeps_its_certificate_until_the_next_is_issued() {
    let mut node = Node::new();
    let source = json!({"signerName": "a.io/b", "keyType": "ECDSAP256", "keyPath": "key", "certificateChainPath": "chain"});
    let pod = mounting(
        &json!([{"name": "v", "projected": {"sources": [{"podCertificate": source}]}}]),
        &json!({"runAsUser": 7}),
    );
    let api = node.api.clone();
    let answer = |index: usize, status: Value| {
        api.requests.lock()[index].status = serde_json::from_value(status).unwrap()
    };
    let issue = |index: usize, due: &str| {
        let chain = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
        answer(index, json!({"certificateChain": chain, "beginRefreshAt": due}));
        chain
    };
    let files = async |node: &Node| {
        let folder = node.set_up(&pod).await.unwrap().remove(0);
        assert_eq!(rights(&folder.join("key")), "600 7:0");
        ["key", "chain"].map(|name| fs::read_to_string(folder.join(name)).unwrap())
    };

    assert!(
        node.set_up(&pod).await.unwrap_err().ends_with("PodCertificateRequest 0 waits for the signer a.io/b")
    );
    let chain = issue(0, "2000-01-01T00:00:00Z");
    let first = files(&node).await;
    assert!(first[0].starts_with("-----BEGIN PRIVATE KEY-----") && first[1] == chain);
    assert_eq!(files(&node).await, first, "the second request is open");
    let denied = json!({"type": "Denied", "status": "True", "reason": "No", "message": "", "lastTransitionTime": "2000-01-01T00:00:00Z"});
    answer(1, json!({"conditions": [denied]}));
    assert_eq!((files(&node).await, api.requests.lock().len()), (first.clone(), 2));

    node.context = context_at(node.folder.path(), "", &[], Arc::new(Fake::default()), &api);
    assert_eq!(files(&node).await, first, "the kubelet has restarted");
    let chain = issue(2, "2999-01-01T00:00:00Z");
    let second = files(&node).await;
    assert!(second[0] != first[0] && second[1] == chain);
    assert_eq!((files(&node).await, api.requests.lock().len()), (second, 3));
}
