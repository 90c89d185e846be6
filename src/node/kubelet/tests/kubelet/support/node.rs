//! A kubelet for one test, with the in-memory API server.

use std::{
    collections::HashMap,
    path::Path,
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use client::{Change, Recorder};
use k8s_openapi::api::core::v1::Pod;
use kubelet::{
    Cgroups, Config, Flags, Health,
    context::{Context, Host},
    csi::Csi,
    manager::Manager,
    runtime::Runtime,
};
use parking_lot::RwLock;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::api::Api;

#[derive(clap::Parser)]
struct Cli {
    #[command(flatten)]
    flags: Flags,
}

/// A context whose files are all in `folder`. `more` has additional KubeletConfiguration fields.
pub(crate) fn context_at(
    folder: &Path,
    more: &str,
    arguments: &[String],
    runtime: Arc<dyn Runtime>,
    api: &Arc<Api>,
) -> Arc<Context> {
    use clap::Parser;
    let file = folder.join("config.yaml");
    let logs = folder.join("logs");
    let text = format!(
        "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\npodLogsDir: {}\nclusterDNS: [10.96.0.10]\n{more}",
        logs.display()
    );
    std::fs::write(&file, text).unwrap();
    let own = [
        "kubelet".to_owned(),
        format!("--config={}", file.display()),
        "--kubeconfig=/nonexistent".into(),
        "--hostname-override=t1".into(),
        "--node-ip=10.90.0.99".into(),
        format!("--root-dir={}", folder.join("kubelet").display()),
    ];
    let config = Config::new(Cli::parse_from(own.iter().chain(arguments)).flags).unwrap();
    let list = |pairs: &[(&str, &str)]| {
        serde_json::from_value(json!(pairs.iter().copied().collect::<HashMap<_, _>>())).unwrap()
    };
    let capacity = list(&[("cpu", "8"), ("memory", "8Gi"), ("pods", "110"), ("ephemeral-storage", "10Gi")]);
    Arc::new(Context {
        certificates: Default::default(),
        runtime,
        csi: Csi::new(&config.root, Duration::from_secs(2)),
        devices: kubelet::devices::Devices::new(&config.root, &config.pods()),
        cluster: api.clone(),
        recorder: Recorder::silent(),
        cgroups: Cgroups::detect(&config.cgroups),
        health: Health::default(),
        host: Host { ips: vec!["10.90.0.99".into()], runtime: "containerd".into() },
        runtime_version: "containerd://test".into(),
        allocatable: capacity,
        capacity: list(&[("memory", "8Gi")]),
        samples: kubelet::Samples::default(),
        pulls: kubelet::Pulls::new(&config.pulls, &config.root),
        fence: None,
        node: RwLock::new(None),
        config,
    })
}

/// The directory of a node with the fake runtime. Its cgroups are real and are named after it.
pub(crate) struct NodeDir(tempfile::TempDir);

impl NodeDir {
    pub(crate) fn new() -> Self {
        Self(tempfile::Builder::new().prefix("trk").tempdir().unwrap())
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(crate) fn name(&self) -> String {
        self.0.path().file_name().unwrap().to_string_lossy().into_owned()
    }
}

impl Drop for NodeDir {
    fn drop(&mut self) {
        let script =
            format!("find /sys/fs/cgroup -depth -type d -path '*/{}*' -exec rmdir {{}} +", self.name());
        let _ = Command::new("sh").args(["-c", &script]).output();
    }
}

pub(crate) struct Kubelet {
    pub(crate) manager: Arc<Manager>,
    stop: CancellationToken,
    task: tokio::task::JoinHandle<()>,
}

impl Kubelet {
    pub(crate) fn start(context: &Arc<Context>, pods: Vec<Pod>) -> Self {
        let manager = Manager::new(context.clone());
        for pod in pods {
            manager.on_change(&Change { old: None, new: Some(Arc::new(pod)) });
        }
        let stop = CancellationToken::new();
        let task = tokio::spawn(manager.clone().run(std::future::ready(()), stop.clone()));
        Self { manager, stop, task }
    }

    /// Deletes a pod as a user would.
    pub(crate) fn mark_deleted(&self, api: &Api, name: &str, grace: i64) -> Arc<Pod> {
        let mut deleted = api.pod(name).unwrap();
        deleted.metadata.deletion_timestamp = serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap();
        deleted.metadata.deletion_grace_period_seconds = Some(grace);
        let deleted = Arc::new(api.put(deleted));
        self.manager.on_change(&Change { old: Some(deleted.clone()), new: Some(deleted.clone()) });
        deleted
    }

    /// Deletes a pod, and waits until it is completely removed.
    pub(crate) async fn delete(&self, context: &Context, api: &Api, name: &str) {
        let deleted = self.mark_deleted(api, name, 5);
        until("the API object is deleted", Duration::from_secs(120), || api.pod(name).is_none()).await;
        let uid = deleted.metadata.uid.as_deref().unwrap();
        assert!(context.runtime.list_sandboxes(Some(uid)).await.unwrap().iter().all(|one| one.state != 0));
        let directory = context.config.pod_dir(uid);
        self.manager.on_change(&Change { old: Some(deleted), new: None });
        until("nothing is left", Duration::from_secs(120), || !directory.exists()).await;
    }

    pub(crate) async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}

pub(crate) async fn until(what: &str, limit: Duration, holds: impl Fn() -> bool) -> Duration {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < limit, "timed out: {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    println!("{what}: {:?}", begun.elapsed());
    begun.elapsed()
}
