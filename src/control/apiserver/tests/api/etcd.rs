//! The API tests on Debian's etcd, over mutual TLS. The API server uses etcd's own protocol for its store.

use crate::common::{Api, cases, crowd, events, input, reads};
use apiserver::store::{Etcd, EtcdConfig};
use std::{
    process::{Child, Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

/// A single-member etcd that stops when the test ends.
struct Server {
    child: Child,
    folder: tempfile::TempDir,
    port: u16,
    prefixes: AtomicU32,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Server {
    fn start() -> Server {
        let folder = tempfile::tempdir().unwrap();
        crate::common::certificates(folder.path());
        let (port, peers) = (crate::common::port::free().unwrap(), crate::common::port::free().unwrap());
        let at = |name: &str| folder.path().join(name).display().to_string();
        let child = Command::new("etcd")
            .args([
                format!("--data-dir={}", at("data")),
                format!("--listen-peer-urls=http://127.0.0.1:{peers}"),
            ])
            .args([format!("--initial-advertise-peer-urls=http://127.0.0.1:{peers}")])
            .args([format!("--initial-cluster=default=http://127.0.0.1:{peers}")])
            .args([format!("--listen-client-urls=https://127.0.0.1:{port}")])
            .args([format!("--advertise-client-urls=https://127.0.0.1:{port}")])
            .args([
                format!("--cert-file={}", at("apiserver.crt")),
                format!("--key-file={}", at("apiserver.key")),
            ])
            .args([format!("--trusted-ca-file={}", at("ca.crt")), "--client-cert-auth".into()])
            // An fsync can take half a second while a compiler runs, and no test here restarts etcd.
            .arg("--unsafe-no-fsync")
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("etcd must be installed: apt-get install etcd-server");
        Server { child, folder, port, prefixes: AtomicU32::new(0) }
    }

    /// A store client, and the flag for an unused key prefix.
    fn store(&self) -> (Arc<Etcd>, String) {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let at = |name: &str| Some(self.folder.path().join(name));
        let config = EtcdConfig {
            endpoints: vec![format!("https://127.0.0.1:{}", self.port)],
            ca_file: at("ca.crt"),
            cert_file: at("admin.crt"),
            key_file: at("admin.key"),
            keep_alive: Some(Duration::from_secs(6)),
            ..EtcdConfig::default()
        };
        let prefix = format!("--etcd-prefix=/registry{}", self.prefixes.fetch_add(1, Ordering::Relaxed));
        (Arc::new(Etcd::new(config).unwrap()), prefix)
    }

    /// Starts an API server on this etcd.
    async fn api(&self) -> Api {
        let (store, prefix) = self.store();
        Api::start(store, &[&prefix]).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn the_api_runs_on_a_real_etcd() {
    let etcd = Server::start();
    let begun = Instant::now();
    cases::on_any_store(async || etcd.api().await).await;
    assert!(begun.elapsed() < Duration::from_secs(120));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn concurrent_writes_work_without_the_batch_service() {
    let etcd = Server::start();
    crowd::each_has_its_own_answer(&etcd.store().0, "/crowd").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn events_live_in_a_real_etcd() {
    let etcd = Server::start();
    let file = |flag: &str, name: &str| format!("--etcd-{flag}={}", etcd.folder.path().join(name).display());
    let flags = [
        &format!("--etcd-servers-overrides=/events#https://127.0.0.1:{}", etcd.port),
        &file("cafile", "ca.crt"),
        &file("certfile", "admin.crt"),
        &file("keyfile", "admin.key"),
        "--etcd-keepalive-interval=6s",
    ];
    events::live_in(&*etcd.store().0, &flags).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn bad_input_is_rejected_on_a_real_etcd() {
    let etcd = Server::start();
    input::bad_queries(etcd.api().await).await;
    input::bad_names(etcd.api().await).await;
    let (store, prefix) = etcd.store();
    input::expired_revisions(store, &[&prefix]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs etcd"]
async fn large_objects_are_paged_on_a_real_etcd() {
    let etcd = Server::start();
    reads::large_objects_are_paged_and_rendered(etcd.api().await).await;
    reads::objects_beyond_the_stores_limit_get_413(etcd.api().await).await;
}
