//! CSI volumes, with the fake runtime and the test driver on real sockets with real mounts. Requires root.

#[path = "../../examples/csi_driver/controller.rs"]
mod controller;
#[path = "../../examples/csi_driver/driver.rs"]
mod driver;

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use driver::{Driver, Registrar};
use k8s_openapi::api::core::v1::Pod;
use kubelet::{Result, context::Context, csi};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::{sync::mpsc, task::JoinSet};

use crate::fake_runtime::Fake;
use crate::support::{Kubelet, api::Api, context_at, until};

const NAME: &str = "folders.example.com";
const TIMEOUT: Duration = Duration::from_secs(15);

/// Records the announcements of drivers.
#[derive(Default)]
struct Announcements(Mutex<Vec<String>>);

#[async_trait]
impl csi::Announce for Announcements {
    async fn announce(&self, driver: &str, info: Option<&csi::proto::NodeGetInfoResponse>) -> Result<()> {
        let text = info.map(|info| format!("{} {}", info.node_id, info.max_volumes_per_node));
        self.0.lock().push(format!("{driver} {}", text.unwrap_or("is gone".into())));
        Ok(())
    }
}

fn watch(context: &Context, announced: Arc<Announcements>) -> impl Future<Output = ()> + use<> {
    kubelet::plugins::watch(context.config.root.clone(), vec![csi::handler(context.csi.clone(), announced)])
}

/// A node directory with a running driver.
struct World {
    folder: tempfile::TempDir,
    api: Arc<Api>,
    runtime: Arc<Fake>,
    tasks: JoinSet<()>,
}

impl World {
    fn new(policy: Value) -> Self {
        assert!(nix::unistd::geteuid().is_root(), "this test mounts file systems: run it as root");
        let folder = tempfile::Builder::new().prefix("trk").tempdir_in("/tmp").unwrap();
        let api = Arc::new(Api::default());
        *api.driver.lock() = policy;
        let runtime = Arc::new(Fake::with_images(&["i"]));
        let mut world = Self { folder, api, runtime, tasks: JoinSet::new() };
        for volume in ["a", "b"] {
            fs::create_dir_all(world.at("data/volumes").join(volume)).unwrap();
        }
        let driver = Driver { name: NAME.into(), node: "t1".into(), data: world.at("data"), max_volumes: 5 };
        world.tasks.spawn(Arc::new(driver).serve(&world.at("driver.sock")));
        world
    }

    fn at(&self, path: &str) -> PathBuf {
        self.folder.path().join(path)
    }

    /// Starts a registrar, and returns the registration statuses that it receives.
    fn register(
        &self,
        kind: &str,
        tasks: &mut JoinSet<()>,
    ) -> mpsc::UnboundedReceiver<std::result::Result<(), String>> {
        let (statuses, answers) = mpsc::unbounded_channel();
        let registrar =
            Registrar { kind: kind.into(), name: NAME.into(), endpoint: self.at("driver.sock"), statuses };
        registrar.start(&self.at("kubelet/plugins_registry").join(format!("{kind}.sock")), tasks);
        answers
    }

    /// A new kubelet context; every volume in use is reported as attached.
    fn context(&self, tasks: &mut JoinSet<()>) -> Arc<Context> {
        let context = context_at(self.folder.path(), "", &[], self.runtime.clone(), &self.api);
        tasks.spawn(watch(&context, Arc::default()));
        tasks.spawn(context.csi.clone().unstage_unused());
        let of = context.clone();
        tasks.spawn(async move {
            loop {
                let names = of.csi.volumes_in_use();
                let attached: Vec<Value> =
                    names.iter().map(|name| json!({"name": name, "devicePath": ""})).collect();
                let status = json!({"volumesInUse": names, "volumesAttached": attached});
                let node = json!({"metadata": {"name": "t1"}, "status": status});
                of.set_node(Arc::new(serde_json::from_value(node).unwrap()));
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
        context
    }

    /// The calls of this kind so far.
    fn calls(&self, of: &str) -> Vec<String> {
        let text = fs::read_to_string(self.at("data/calls")).unwrap_or_default();
        text.lines().filter(|line| line.starts_with(of)).map(str::to_owned).collect()
    }

    /// Injects a hang or failure into a call, or clears it.
    fn inject_fault(&self, call: &str, text: Option<&str>) {
        fs::create_dir_all(self.at("data/faults")).unwrap();
        let file = self.at("data/faults").join(call);
        text.map_or_else(|| fs::remove_file(&file), |text| fs::write(&file, text)).unwrap();
    }

    fn is_running(&self, name: &str) -> bool {
        let status = self.api.pod(name).and_then(|pod| pod.status);
        status.is_some_and(|status| status.phase.as_deref() == Some("Running"))
    }

    fn mounts(&self) -> Vec<String> {
        let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
        let points = table.lines().filter_map(|line| line.split(' ').nth(4));
        points
            .filter(|point| point.starts_with(self.folder.path().to_str().unwrap()))
            .map(str::to_owned)
            .collect()
    }
}

impl Drop for World {
    fn drop(&mut self) {
        for point in self.mounts().iter().rev() {
            let _ = nix::mount::umount2(point.as_str(), nix::mount::MntFlags::MNT_DETACH);
        }
    }
}

fn pod(name: &str, volume: Value) -> Pod {
    let mut volume = volume;
    volume["name"] = json!("v");
    let container = json!({"name": "c", "image": "i", "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
    let spec = json!({"nodeName": "t1", "serviceAccountName": "robot", "terminationGracePeriodSeconds": 1,
        "containers": [container], "volumes": [volume]});
    let metadata = json!({"name": name, "namespace": "default", "uid": format!("uid-{name}")});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
}

fn claiming(name: &str, claim: &str) -> Pod {
    pod(name, json!({"persistentVolumeClaim": {"claimName": claim}}))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn drivers_register_and_deregister() {
    let world = World::new(json!({}));
    let context = context_at(world.folder.path(), "", &[], world.runtime.clone(), &world.api);
    let (announced, mut tasks, mut registrar) =
        (Arc::new(Announcements::default()), JoinSet::new(), JoinSet::new());
    tasks.spawn(watch(&context, announced.clone()));
    let said = |count: usize| until("the announcement", TIMEOUT, move || announced.0.lock().len() == count);
    let mut answers = world.register("CSIPlugin", &mut registrar);
    assert_eq!(answers.recv().await, Some(Ok(())));
    let refused = world.register("OtherPlugin", &mut registrar).recv().await.unwrap().unwrap_err();
    assert!(refused.starts_with("no handler registered for plugin type: OtherPlugin"), "{refused}");
    // A restarted registrar creates a new socket of the same name.
    let mut answers = world.register("CSIPlugin", &mut registrar);
    assert_eq!(answers.recv().await, Some(Ok(())));
    said.clone()(3).await;
    fs::remove_file(world.at("kubelet/plugins_registry/CSIPlugin.sock")).unwrap();
    said(4).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_volume_is_mounted_and_unmounted() {
    let world = World::new(json!({"podInfoOnMount": true, "tokenRequests": [{"audience": "vault"}]}));
    let (mut registrar, mut first, mut second) = (JoinSet::new(), JoinSet::new(), JoinSet::new());
    let _answers = world.register("CSIPlugin", &mut registrar);
    let context = world.context(&mut first);
    let kubelet = Kubelet::start(
        &context,
        vec![world.api.put(claiming("one", "a")), world.api.put(claiming("two", "a"))],
    );
    until("both run", TIMEOUT, || world.is_running("one") && world.is_running("two")).await;
    let staged = world.calls("NodeStageVolume");
    assert_eq!(staged.len(), 1, "{staged:?}");
    for part in [
        "{\"node\": \"t1\"}",
        "{\"password\": \"sesame\"}",
        "{\"colour\": \"red\"}",
        "noatime",
        "SingleNodeMultiWriter",
    ] {
        assert!(staged[0].contains(part), "{part} is not in {staged:?}");
    }
    let published = world.calls("NodePublishVolume");
    for part in ["csi.storage.k8s.io/pod.name\": \"one\"", "serviceAccount.name\": \"robot\"", "a-token"] {
        assert!(published.iter().any(|call| call.contains(part)), "{part} is not in {published:?}");
    }
    let target = context.config.pod_dir("uid-one").join("volumes/kubernetes.io~csi/pv-a/mount");
    fs::write(target.join("file"), "x").unwrap();
    assert_eq!(fs::read_to_string(world.at("data/volumes/a/file")).unwrap(), "x");
    assert_eq!(context.csi.volumes_in_use(), [format!("kubernetes.io/csi/{NAME}^a")]);

    let measuring = tokio::spawn(context.csi.clone().measure());
    until("the volume is measured", TIMEOUT, || !context.csi.usage().is_empty()).await;
    let (claim, usage) = context.csi.usage().remove(0);
    assert_eq!((claim.1.as_str(), usage.bytes), ("a", Some([600, 1000, 400])));
    measuring.abort();

    *world.api.sizes.lock() = ("2Gi", "1Gi".into());
    kubelet.delete(&context, &world.api, "one").await;
    assert!(!target.exists() && world.calls("NodeUnstageVolume").is_empty(), "the other pod has it still");
    kubelet.stop().await;
    first.shutdown().await;

    // A new kubelet finds the records of the mounts on disk.
    let context = world.context(&mut second);
    assert_eq!(context.csi.volumes_in_use().len(), 1);
    let kubelet = Kubelet::start(&context, vec![world.api.pod("two").unwrap()]);
    until("the file system has grown", TIMEOUT, || world.api.sizes.lock().1 == "2Gi").await;
    assert!(world.calls("NodeExpandVolume")[0].contains("required_bytes: 2147483648"));
    kubelet.delete(&context, &world.api, "two").await;
    until("nothing is mounted", TIMEOUT, || {
        world.mounts().is_empty() && context.csi.volumes_in_use().is_empty()
    })
    .await;
    assert_eq!(world.calls("NodeUnstageVolume").len(), 1);
    assert_eq!(fs::read_to_string(world.at("data/volumes/a/file")).unwrap(), "x");
    kubelet.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_driver_that_hangs_holds_up_its_own_pods_only() {
    let world =
        World::new(json!({"attachRequired": false, "volumeLifecycleModes": ["Persistent", "Ephemeral"]}));
    let (mut registrar, mut tasks) = (JoinSet::new(), JoinSet::new());
    let _answers = world.register("CSIPlugin", &mut registrar);
    let context = world.context(&mut tasks);
    world.inject_fault("NodeStageVolume", Some("hang"));
    let plain = pod("plain", json!({"emptyDir": {}}));
    let own = pod("own", json!({"csi": {"driver": NAME, "volumeAttributes": {"size": "1"}}}));
    let all = [claiming("stuck", "a"), claiming("doomed", "b"), plain, own];
    let kubelet = Kubelet::start(&context, all.map(|pod| world.api.put(pod)).into());
    until("others run", TIMEOUT, || world.is_running("plain") && world.is_running("own")).await;
    assert!(world.calls("NodePublishVolume")[0].contains("csi-"), "an inline volume's handle");
    // Deleting a pod does not wait for its volume setup.
    kubelet.delete(&context, &world.api, "doomed").await;
    assert!(!world.is_running("stuck"));
    world.inject_fault("NodeStageVolume", None);
    until("the driver is well again", TIMEOUT, || world.is_running("stuck")).await;

    world.inject_fault("NodeUnpublishVolume", Some("no"));
    let target = context.config.pod_dir("uid-stuck").join("volumes/kubernetes.io~csi/pv-a/mount");
    let deleting = kubelet.delete(&context, &world.api, "stuck");
    let healing = async {
        until("tried", TIMEOUT, || {
            world.calls("NodeUnpublishVolume").iter().any(|call| call.contains("pv-a"))
        })
        .await;
        assert!(target.exists(), "what a driver has mounted is unmounted by it");
        world.inject_fault("NodeUnpublishVolume", None);
    };
    tokio::join!(deleting, healing);
    kubelet.delete(&context, &world.api, "own").await;
    until("nothing is mounted", TIMEOUT, || world.mounts().is_empty()).await;
    kubelet.stop().await;
}

/// Some drivers fail every attempt to unstage or unpublish a volume that they have refused.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_pod_whose_volume_is_refused_can_be_deleted() {
    let world = World::new(json!({"attachRequired": true}));
    let (mut registrar, mut tasks) = (JoinSet::new(), JoinSet::new());
    let _answers = world.register("CSIPlugin", &mut registrar);
    let context = world.context(&mut tasks);
    for call in ["NodeUnstageVolume", "NodeUnpublishVolume"] {
        world.inject_fault(call, Some("there is no such volume"));
    }
    for refused in ["NodeStageVolume", "NodePublishVolume"] {
        world.inject_fault(refused, Some("no"));
        let before = world.calls(refused).len();
        let kubelet = Kubelet::start(&context, vec![world.api.put(claiming("refused", "a"))]);
        until("tried", TIMEOUT, || world.calls(refused).len() > before).await;
        tokio::time::timeout(TIMEOUT, kubelet.delete(&context, &world.api, "refused"))
            .await
            .expect("the pod is deleted");
        kubelet.stop().await;
        world.inject_fault(refused, None);
        if refused == "NodeStageVolume" {
            until("nothing is in use", TIMEOUT, || context.csi.volumes_in_use().is_empty()).await;
        }
    }
}
