//! The repairs after a power loss, on a real containerd. The chapter `cuts` of `tests/hosts` cuts the power itself.

use std::{fs, sync::Arc};

use kubelet::context::Context;
use serde_json::json;
use tonic::transport::Endpoint;

use crate::support::{
    Kubelet, TIMEOUT, api::Api, context, machine::Machine, pod, status_of, until, until_runtime_is_ready,
};

const SYNCED: &str = "test.local/own-layer:synced";
const UNSYNCED: &str = "test.local/own-layer:unsynced";
const BY_HAND: &str = "test.local/own-layer:by-hand";

/// Starts a pod with this image, and returns the ID of its sandbox.
async fn run_pod(context: &Arc<Context>, api: &Api, image: &str) -> String {
    let container =
        json!({"name": "c", "image": image, "imagePullPolicy": "Never", "command": ["sleep", "1000"]});
    let kubelet = Kubelet::start(
        context,
        vec![api.put(pod("p", json!({"nodeName": "t1", "containers": [container]})))],
    );
    until("it runs", TIMEOUT, || status_of(api, "p").ready).await;
    kubelet.stop().await;
    context.runtime.list_sandboxes(None).await.unwrap().remove(0).id
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn only_what_an_earlier_boot_has_not_synced_is_removed() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let context = context(&machine, &api);
    until_runtime_is_ready(&context).await;
    let root = &context.config.root;
    let endpoint = Endpoint::from_shared(format!("unix://{}", machine.socket().display())).unwrap();
    let journal = cri::Journal::new(endpoint.connect_lazy(), root);
    journal.commit(journal.begin(&[SYNCED.into()]).await.unwrap()).await.unwrap();
    assert!(!cri::Journal::is_open(root));

    let interrupted = journal.begin(&[UNSYNCED.into()]).await.unwrap();
    let finished = journal.begin(&[SYNCED.into()]).await.unwrap();
    machine.import(SYNCED, &["/bin/sh"]);
    journal.commit(finished).await.unwrap();
    let layers = || machine.ctr("snapshots list").matches("Committed").count();
    let safe_layers = layers();
    machine.ctr("leases create --id interrupted");
    machine.import(UNSYNCED, &["/bin/sh"]);
    let sandbox = run_pod(&context, &api, UNSYNCED).await;
    drop(interrupted);
    assert!(journal.recover().await.unwrap().is_empty(), "the same boot");

    let record = root.join("image-writes/safe");
    let earlier = format!("earlier-{}", fs::read_to_string(&record).unwrap());
    fs::write(&record, &earlier).unwrap();
    assert!(journal.recover().await.unwrap().is_empty(), "another release has started pods");
    assert_eq!(layers(), safe_layers + 1);

    context.runtime.stop_sandbox(&sandbox).await.unwrap();
    for damaged in [&b""[..], b"\0\0\nend\n", b"\xff", &earlier.as_bytes()[..60]] {
        fs::write(&record, damaged).unwrap();
        assert!(journal.recover().await.unwrap().is_empty() && !record.exists());
    }
    fs::write(&record, &earlier).unwrap();
    assert_eq!(journal.recover().await.unwrap(), [UNSYNCED]);
    assert_eq!(layers(), safe_layers);
    assert!(!cri::Journal::is_open(root) && !machine.ctr("leases list").contains("interrupted"));
    assert!(context.runtime.image_status(SYNCED).await.unwrap().is_some());
    assert_eq!(context.runtime.list_containers(None).await.unwrap().len(), 1, "its exit code stays known");
    context.runtime.remove_sandbox(&sandbox).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn an_image_that_was_loaded_by_hand_during_an_interrupted_pull_still_runs() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let context = context(&machine, &api);
    until_runtime_is_ready(&context).await;
    let endpoint = Endpoint::from_shared(format!("unix://{}", machine.socket().display())).unwrap();
    let journal = cri::Journal::new(endpoint.connect_lazy(), &context.config.root);
    let interrupted = journal.begin(&[UNSYNCED.into()]).await.unwrap();
    machine.import(UNSYNCED, &["/bin/sh"]);
    machine.import(BY_HAND, &["/bin/sh"]);
    drop(interrupted);

    let record = context.config.root.join("image-writes/safe");
    fs::write(&record, format!("earlier-{}", fs::read_to_string(&record).unwrap())).unwrap();
    journal.recover().await.unwrap();
    let images = machine.ctr("images list --quiet");
    assert!(images.contains(BY_HAND) && !images.contains(UNSYNCED), "{images}");
    run_pod(&context, &api, BY_HAND).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_sandbox_with_empty_cni_results_stops_and_releases_its_address() {
    let machine = Machine::start();
    let api = Arc::new(Api::default());
    let context = context(&machine, &api);
    until_runtime_is_ready(&context).await;
    let sandbox = run_pod(&context, &api, "test.local/box:1").await;
    let result = format!("/var/lib/cni/results/t-{sandbox}-eth0");
    fs::File::options().write(true).truncate(true).open(result).unwrap();
    let reservation = machine.directory().join("ipam/t/10.244.9.2");
    assert!(reservation.exists());
    context.runtime.stop_sandbox(&sandbox).await.unwrap();
    assert!(!reservation.exists());
}
