//! Workloads: StatefulSets with volumes, ephemeral volumes, DaemonSets, static pods, and autoscaling under
//! load.

use std::time::{Duration, Instant};

use crate::demo::Demo;

const DATABASE: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {clusterIP: None, selector: {app: db}, ports: [{port: 8080}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  replicas: 3
  selector: {matchLabels: {app: db}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - name: db
        image: demo.local/web:1
        command: [busybox, sh, -c, "hostname >>/data/starts && exec sleep 100000"]
        volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}
"#;

const SCRATCH: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: scratch}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - name: scratch
    image: demo.local/web:1
    command: [busybox, sh, -c, "echo written >/data/note && exec sleep 100000"]
    volumeMounts: [{name: data, mountPath: /data}]
  volumes:
  - name: data
    ephemeral:
      volumeClaimTemplate:
        metadata: {labels: {app: scratch}}
        spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 10Mi}}}
"#;

const AGENT: &str = r#"
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: agent}
spec:
  selector: {matchLabels: {app: agent}}
  template:
    metadata: {labels: {app: agent}}
    spec: {terminationGracePeriodSeconds: 1, containers: [{name: agent, image: "demo.local/web:1"}]}
"#;

const SHOP: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: [{name: shop, image: "demo.local/web:1", resources: {requests: {cpu: 10m}}}]
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec: {selector: {app: shop}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Pod
metadata: {name: customers}
spec:
  terminationGracePeriodSeconds: 0
  containers:
  - name: customers
    image: demo.local/web:1
    command: [busybox, sh, -c, "while :; do busybox wget -q -O /dev/null http://shop || busybox sleep 1; done"]
"#;

/// Waits until the pod `db-<replica>` is running and its volume has recorded `times` starts.
fn started(demo: &Demo, replica: usize, times: usize) {
    let name = format!("db-{replica}");
    demo.wait("the replica and its disk", || {
        let words = ["exec", &name, "--", "busybox", "cat", "/data/starts"];
        // exec fails while the pod is being replaced.
        let text = demo.sandbox.kubectl(&words).unwrap_or_else(|error| sandbox::error_chain(&error));
        Ok(if text.lines().eq(vec![name.as_str(); times]) { Ok(()) } else { Err(text) })
    });
}

/// Starts the database and writes a record to each of its three volumes. The replicas never write it
/// themselves.
pub(crate) fn create_database(demo: &Demo) {
    demo.apply(DATABASE);
    for replica in 0..3 {
        started(demo, replica, 1);
        let (name, write) = (format!("db-{replica}"), format!("echo record {replica} >/data/record"));
        demo.wait_prints(&["exec", &name, "--", "busybox", "sh", "-c", &write], "");
    }
}

/// Waits until each replica's volume returns the record that `create_database` wrote to it.
pub(crate) fn read_disks(demo: &Demo) {
    for replica in 0..3 {
        let (name, record) = (format!("db-{replica}"), format!("record {replica}"));
        demo.wait_prints(&["exec", &name, "--", "busybox", "cat", "/data/record"], &record);
    }
}

/// Waits until all replicas run this image.
fn rolled_out(demo: &Demo, image: &str) {
    let path = "jsonpath={.items[*].spec.containers[0].image}";
    demo.wait_prints(&["get", "pods", "-l", "app=db", "-o", path], &[image; 3].join(" "));
    demo.kubectl(&["rollout", "status", "statefulset/db", "--timeout=120s"]);
}

/// Deletes a pod, and waits for its replacement with the same name. kubectl's own wait would hang if the
/// replacement appeared between its two lists, because the second list matches by name only.
fn replace(demo: &Demo, pod: &str) {
    let uid = ["get", "pod", pod, "-o", "jsonpath={.metadata.uid}"];
    let first = demo.kubectl(&uid);
    demo.kubectl(&["delete", "pod", pod, "--wait=false"]);
    demo.wait(&format!("a new pod {pod}"), || {
        let now = demo.sandbox.kubectl(&uid)?;
        Ok(if now.trim() == first { Err("the deleted one".into()) } else { Ok(()) })
    });
}

pub(crate) fn disks(demo: &Demo) {
    create_database(demo);
    replace(demo, "db-1");
    started(demo, 1, 2);
    let node = demo.kubectl(&["get", "pod", "db-0", "-o", "jsonpath={.spec.nodeName}"]);
    demo.sandbox.poweroff(&node).expect("the worker can be cut from its power");
    demo.sandbox.poweron(&node).expect("the worker comes back");
    started(demo, 0, 2);
    read_disks(demo);
    demo.kubectl(&["set", "image", "statefulset/db", "db=demo.local/web:2"]);
    rolled_out(demo, "demo.local/web:2");
    demo.kubectl(&["rollout", "undo", "statefulset/db"]);
    rolled_out(demo, "demo.local/web:1");
    read_disks(demo);
    delete_database(demo);
}

pub(crate) fn delete_database(demo: &Demo) {
    demo.kubectl(&["delete", "statefulset/db", "service/db", "--timeout=60s"]);
    demo.wait("claims and volumes go with the set", || {
        let left = demo.sandbox.kubectl(&["get", "pvc,pv", "-o", "name"])?;
        Ok(if left.trim().is_empty() { Ok(()) } else { Err(left) })
    });
}

/// A generic ephemeral volume: its claim, its volume and its folder on the node last as long as the pod.
pub(crate) fn ephemeral_volume(demo: &Demo) {
    demo.apply(SCRATCH);
    let field = |object: &str, path: &str| demo.kubectl(&["get", object, "-o", &format!("jsonpath={path}")]);
    let claim = "jsonpath={.items[*]['metadata.name','spec.storageClassName','status.phase']}";
    demo.wait_prints(&["get", "pvc", "-l", "app=scratch", "-o", claim], "scratch-data local Bound");
    let owner = field("pvc/scratch-data", "{.metadata.ownerReferences[*]['kind','uid','controller']}");
    assert_eq!(owner, field("pod/scratch", "Pod {.metadata.uid} true"));
    let name = field("pvc/scratch-data", "{.spec.volumeName}");
    let volume = format!("pv/{name}");
    // The claim is bound before the pod is.
    demo.wait_prints(&["get", "pod/scratch", "-o", "jsonpath={.status.phase}"], "Running");
    let node = demo.sandbox.host(&field("pod/scratch", "{.spec.nodeName}")).expect("the worker exists");
    let folder = node.folder.join("kubelet/local-volumes").join(name + ".image");
    assert!(folder.join("image").is_file(), "{} has no image", folder.display());
    demo.wait_prints(&["exec", "scratch", "--", "busybox", "cat", "/data/note"], "written");
    demo.kubectl(&["delete", "pod", "scratch"]);
    demo.wait_prints(&["get", "pvc/scratch-data", &volume, "--ignore-not-found", "-o", "name"], "");
    demo.wait("the removal of the volume's folder", || {
        Ok(if folder.exists() { Err(folder.display().to_string()) } else { Ok(()) })
    });
}

pub(crate) fn agents(demo: &Demo) {
    demo.apply(AGENT);
    let image = || {
        demo.kubectl(&["rollout", "status", "daemonset/agent", "--timeout=60s"]);
        let path = "jsonpath={range .items[*]}{.spec.nodeName} {.spec.containers[0].image};{end}";
        let text = demo.kubectl(&["get", "pods", "-l", "app=agent", "--sort-by=.spec.nodeName", "-o", path]);
        text.trim_end_matches(';').to_owned()
    };
    assert_eq!(image(), "w1 demo.local/web:1;w2 demo.local/web:1");
    demo.kubectl(&["set", "image", "daemonset/agent", "agent=demo.local/web:2"]);
    assert_eq!(image(), "w1 demo.local/web:2;w2 demo.local/web:2");
    demo.kubectl(&["rollout", "undo", "daemonset/agent"]);
    assert_eq!(image(), "w1 demo.local/web:1;w2 demo.local/web:1");
    demo.kubectl(&["delete", "daemonset/agent", "--timeout=60s"]);
}

/// A static pod runs from a manifest on a worker. Its mirror pod is recreated when deleted, and removed with
/// the manifest.
pub(crate) fn static_pod(demo: &Demo) {
    let folder = demo.sandbox.host("w1").expect("the worker exists").folder.join("manifests");
    let manifest = r#"{apiVersion: v1, kind: Pod, metadata: {name: fixed, labels: {app: fixed}},
        spec: {terminationGracePeriodSeconds: 1, containers: [{name: c, image: "demo.local/web:1"}]}}"#;
    std::fs::create_dir_all(&folder).expect("the worker's folder is writable");
    std::fs::write(folder.join("fixed.yaml"), manifest).expect("the worker's folder is writable");
    let shown = |path: &str, expect: &str| {
        demo.wait_prints(
            &["get", "pods", "-l", "app=fixed", "-o", &format!("jsonpath={{.items[*]{path}}}")],
            expect,
        );
    };
    shown(".status.containerStatuses[0].ready", "true");
    let id = demo.kubectl(&[
        "get",
        "pod",
        "fixed-w1",
        "-o",
        "jsonpath={.status.containerStatuses[0].containerID}",
    ]);
    replace(demo, "fixed-w1");
    shown(".status.containerStatuses[0].containerID", &id);
    std::fs::remove_file(folder.join("fixed.yaml")).expect("the manifest is there");
    shown(".metadata.name", "");
}

pub(crate) fn load(demo: &Demo) {
    demo.apply(SHOP);
    let start = Instant::now();
    demo.newest_kubectl(&["autoscale", "deployment/shop", "--cpu=50%", "--min=1", "--max=4"], 0);
    let at_once = r#"{"spec":{"behavior":{"scaleDown":{"stabilizationWindowSeconds":0}}}}"#;
    demo.newest_kubectl(&["patch", "hpa/shop", "--type=merge", "-p", at_once], 0);
    demo.wait("the shop's first growth", || {
        let text = demo.sandbox.kubectl(&["get", "deployment/shop", "-o", "jsonpath={.spec.replicas}"])?;
        Ok(text.trim().parse::<u32>().ok().filter(|replicas| *replicas > 1).ok_or(text))
    });
    let first = start.elapsed();
    demo.seconds("an autoscaler's first growth under load", first, 30.0);
    let replicas = |what: &str, wanted: &str| -> Duration {
        let waited = demo.wait(what, || {
            let path = "jsonpath={.status.readyReplicas}";
            let text = demo.sandbox.kubectl(&["get", "deployment/shop", "-o", path])?;
            Ok(if text.trim() == wanted { Ok(()) } else { Err(text) })
        });
        waited.1
    };
    demo.seconds("an autoscaler follows the load", first + replicas("the shop has grown", "4"), 60.0);
    demo.wait("kubectl top has all of its pods", || {
        let text = demo.sandbox.kubectl(&["top", "pods", "-l", "app=shop", "--no-headers"])?;
        Ok(if text.lines().count() == 4 { Ok(()) } else { Err(text) })
    });
    demo.kubectl(&["delete", "pod", "customers"]);
    demo.seconds("an autoscaler follows the end of it", replicas("the shop has shrunk", "1"), 60.0);
    demo.kubectl(&["delete", "hpa/shop", "deployment/shop", "service/shop"]);
}
