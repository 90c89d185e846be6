//! A CSI driver on both workers: a volume is attached, mounted, moved with its pod, expanded and released.
//! The test plays the driver's sidecars: external-provisioner, external-attacher and external-resizer.

use std::fs;
use std::path::Path;
use std::process::Child;

use crate::demo::Demo;

const VOLUME: &str = "
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata: {name: folders.example.com}
spec: {attachRequired: true}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: folders}
provisioner: folders.example.com
allowVolumeExpansion: true
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: notes}
spec:
  storageClassName: folders
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  csi: {driver: folders.example.com, volumeHandle: notes}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: notes}
spec: {storageClassName: folders, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

const WRITER: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  nodeSelector: {kubernetes.io/hostname: NODE}
  terminationGracePeriodSeconds: 0
  containers:
  - name: writer
    image: demo.local/web:1
    command: [busybox, sh, -c, "echo NODE >>/notes/nodes && exec sleep 100000"]
    volumeMounts: [{name: notes, mountPath: /notes}]
  volumes: [{name: notes, persistentVolumeClaim: {claimName: notes}}]
"#;

/// The driver's process on a node.
struct Driver(Child);

impl Driver {
    fn start(demo: &Demo, node: &str, data: &Path) -> Self {
        // `cargo test` builds examples beside the debug binary.
        let program = Path::new(env!("CARGO_BIN_EXE_trireme")).with_file_name("examples/csi_driver");
        assert!(program.exists(), "{} is missing: cargo test --workspace --no-run", program.display());
        let kubelet = demo.sandbox.host(node).expect("the worker exists").folder.join("kubelet");
        let mut command =
            demo.sandbox.command(node, &program.display().to_string()).expect("the worker exists");
        command.args(["--node", node]).arg("--data").arg(data).arg("--endpoint").arg(data.join(node));
        let driver = Self(
            command
                .arg("--register")
                .arg(kubelet.join("plugins_registry/folders"))
                .spawn()
                .expect("the driver starts"),
        );
        demo.wait_prints(&["get", "csinode", node, "-o", "jsonpath={.spec.drivers[*].nodeID}"], node);
        driver
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs the writer on a node, which must wait until the volume is attached there and nowhere else.
fn write_on(demo: &Demo, node: &str) {
    demo.apply(&WRITER.replace("NODE", node));
    demo.wait_prints(&["get", "volumeattachments", "-o", "jsonpath={.items[*].spec.nodeName}"], node);
    assert_eq!(demo.kubectl(&["get", "pod", "writer", "-o", "jsonpath={.status.phase}"]), "Pending");
    let attachment = demo.kubectl(&["get", "volumeattachments", "-o", "name"]);
    let attached = r#"{"status":{"attached":true}}"#;
    demo.newest_kubectl(&["patch", &attachment, "--subresource=status", "--type=merge", "-p", attached], 0);
    demo.kubectl(&["wait", "--for=condition=Ready", "pod/writer", "--timeout=90s"]);
}

pub(crate) fn volume(demo: &Demo) {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let data = folder.path();
    fs::create_dir_all(data.join("volumes/notes")).expect("the folder is writable");
    let _drivers = ["w1", "w2"].map(|node| Driver::start(demo, node, data));
    demo.apply(VOLUME);
    write_on(demo, "w1");
    demo.kubectl(&["delete", "pod", "writer"]);
    demo.kubectl(&["patch", "pvc/notes", "-p", r#"{"spec":{"resources":{"requests":{"storage":"2Gi"}}}}"#]);
    demo.kubectl(&["patch", "pv/notes", "-p", r#"{"spec":{"capacity":{"storage":"2Gi"}}}"#]);
    write_on(demo, "w2");
    demo.wait_prints(&["exec", "writer", "--", "busybox", "cat", "/notes/nodes"], "w1\nw2");
    demo.wait_prints(&["get", "pvc/notes", "-o", "jsonpath={.status.capacity.storage}"], "2Gi");

    demo.kubectl(&["delete", "pod", "writer"]);
    demo.wait_prints(&["get", "volumeattachments", "-o", "name"], "");
    let calls = fs::read_to_string(data.join("calls")).expect("the driver writes its calls down");
    let mut calls: Vec<&str> = calls.lines().filter_map(|line| Some(line.split_once(" Node")?.0)).collect();
    calls.retain(|call| !call.starts_with("NodeGet"));
    calls.dedup();
    let expect = "NodeStageVolume w1, NodePublishVolume w1, NodeUnpublishVolume w1, NodeUnstageVolume w1, \
        NodeStageVolume w2, NodePublishVolume w2, NodeExpandVolume w2, NodeUnpublishVolume w2, NodeUnstageVolume w2";
    assert_eq!(calls.join(", "), expect);
    demo.kubectl(&["delete", "pvc/notes", "pv/notes", "sc/folders", "csidriver/folders.example.com"]);
}
