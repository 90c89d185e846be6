//! The API on a store member in the same process: the behaviour is the same, and values are shared instead of
//! copied.

use crate::common::{Api, cases, crowd, events, input, port, reads};
use apiserver::store::{
    Etcd, EtcdConfig, Event, Kv, KvError, KvResult, Op, Range, Txn, WatchStream, Watched,
};
use clap::Parser;
use etcd::InProcess;
use futures::{FutureExt, StreamExt};
use serde_json::{Value, json};
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    flags: raft::Flags,
}

/// A store member, and the handle through which in-process clients reach it.
struct Member {
    url: String,
    peer: String,
    in_process: InProcess,
    stop: CancellationToken,
    task: JoinHandle<Result<(), raft::Error>>,
    prefixes: AtomicU32,
}

impl Member {
    fn start(folder: &Path) -> Member {
        let url = || format!("http://127.0.0.1:{}", port::free().unwrap());
        Member::run(folder, url(), url(), None, "")
    }

    fn run(folder: &Path, url: String, peer: String, in_process: Option<InProcess>, flags: &str) -> Member {
        let words = format!(
            "store --data-dir {} --listen-client-urls {url} --listen-peer-urls {peer} --initial-cluster default={peer} {flags}",
            folder.display(),
        );
        let flags = Line::parse_from(words.split_whitespace()).flags;
        let in_process = in_process.unwrap_or_else(|| flags.in_process());
        let stop = CancellationToken::new();
        let task = tokio::spawn(raft::run(flags, in_process.clone(), stop.clone()));
        Member { url, peer, in_process, stop, task, prefixes: AtomicU32::new(0) }
    }

    fn client(&self, in_process: InProcess) -> Arc<Etcd> {
        let endpoints = vec![self.url.clone()];
        // The member shares its threads with the test, so it may not answer a ping within the default
        // timeout.
        let keep_alive = Some(Duration::from_secs(6));
        Arc::new(
            Etcd::new(EtcdConfig { endpoints, in_process, keep_alive, ..EtcdConfig::default() }).unwrap(),
        )
    }

    /// Starts an API server on this member, with an unused key prefix.
    async fn api(&self) -> Api {
        let prefix = format!("--etcd-prefix=/registry{}", self.prefixes.fetch_add(1, Ordering::Relaxed));
        Api::start(self.client(self.in_process.clone()), &[&prefix]).await
    }

    /// Stops the member. Its databases must be closed before the process exits.
    async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap().unwrap();
    }

    /// Restarts the member.
    async fn again(self, folder: &Path) -> Member {
        let (url, peer, in_process) = (self.url.clone(), self.peer.clone(), self.in_process.clone());
        self.stop().await;
        Member::run(folder, url, peer, Some(in_process), "")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_api_runs_on_a_member_in_its_process() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::start(folder.path());
    cases::on_any_store(async || member.api().await).await;
    input::bad_queries(member.api().await).await;
    input::expired_revisions(member.client(member.in_process.clone()), &["--etcd-prefix=/expired"]).await;
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writers_each_get_their_own_response() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::start(folder.path());
    crowd::each_has_its_own_answer(&member.client(member.in_process.clone()), "/here").await;
    crowd::each_has_its_own_answer(&member.client(InProcess::default()), "/wire").await;
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn events_live_in_a_second_store_that_nothing_else_needs() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::start(folder.path());
    let flags = [&format!("--etcd-servers-overrides=/events#{}", member.url), "--etcd-keepalive-interval=6s"];
    let api = events::live_in(&*member.client(InProcess::default()), &flags).await;
    member.stop().await;
    let created =
        api.call("POST", "/api/v1/namespaces", "application/json", r#"{"metadata": {"name": "n"}}"#).await;
    assert_eq!((created.0, api.call("GET", "/readyz", "", "").await.0), (201, 200));
}

async fn put(kv: &Etcd, key: &str, value: &'static [u8]) -> KvResult<u64> {
    let put = Op::Put { key: key.into(), value: value.into(), lease: 0 };
    kv.txn(Txn { then: vec![put], ..Txn::default() }).await.map(|done| done.revision)
}

/// The next event of a watch.
async fn change(watch: &mut WatchStream) -> Event {
    loop {
        match watch.next().await.unwrap().unwrap() {
            Watched::Events(mut events) => return events.remove(0),
            Watched::Progress(_) => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn in_process_watchers_share_one_copy_of_a_value() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::start(folder.path());
    let (here, wire) = (member.client(member.in_process.clone()), member.client(InProcess::default()));
    let revision = put(&here, "/a", b"something").await.unwrap();
    let mut values = Vec::new();
    // Each of these watches reads from the state machine's most recent changes.
    for kv in [&here, &here, &wire] {
        let event = change(&mut kv.watch("/", revision).await.unwrap()).await;
        values.push(event.value.unwrap().value);
    }
    assert_eq!(values, [&b"something"[..]; 3]);
    assert_eq!(values[0].as_ptr(), values[1].as_ptr(), "two watchers have one copy");
    assert_ne!(values[0].as_ptr(), values[2].as_ptr(), "a value from the network is a separate copy");
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_reconnects_to_a_restarted_member() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::start(folder.path());
    let kv = member.client(member.in_process.clone());
    put(&kv, "/a", b"1").await.unwrap();
    let mut watch = kv.watch("/", 0).await.unwrap();
    assert!(
        member.in_process.has_url(&format!("{}/", member.url))
            && !member.in_process.has_url("http://127.0.0.1:1")
    );
    let in_process = member.in_process.clone();
    let member = member.again(folder.path()).await;
    let ended = tokio::time::timeout(Duration::from_secs(5), watch.next()).await.unwrap();
    assert!(ended.is_none_or(|said| said.is_err()), "a watch ends with its member");
    let begun = Instant::now();
    while in_process.member().is_none() {
        assert!(begun.elapsed() < Duration::from_secs(20), "the member accepts no clients");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let page = kv.range(Range { key: "/a".into(), ..Range::default() }).await.unwrap();
    assert_eq!(page.kvs[0].value, &b"1"[..]);
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revision_read_never_gets_the_response_to_an_earlier_request() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = Member::start(folder.path());
    let (writer, reader) = (member.client(member.in_process.clone()), member.client(InProcess::default()));
    for round in 0..40 {
        let written = put(&writer, "/a", b"1").await.unwrap();
        let revisions = futures::future::join_all([(); 2].map(|()| reader.revision("/"))).await;
        assert!(revisions.iter().all(|revision| *revision.as_ref().unwrap() == written), "{revisions:?}");
        // A read that is cancelled before its response arrives.
        let _ = reader.revision("/").now_or_never();
        if round == 20 {
            member = member.again(folder.path()).await;
        }
    }
    member.stop().await;
}

/// With `--etcd-compaction-interval`, the store discards old revisions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_is_compacted_after_the_interval() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::start(folder.path());
    let kv = member.client(member.in_process.clone());
    let old = put(&kv, "/a", b"1").await.unwrap();
    put(&kv, "/a", b"2").await.unwrap();
    let then = async || kv.range(Range { key: "/a".into(), revision: old, ..Range::default() }).await;
    assert_eq!(then().await.unwrap().kvs[0].value, &b"1"[..]);
    let api = Api::start(kv.clone(), &["--etcd-compaction-interval=1s"]).await;
    let begun = Instant::now();
    let gone = loop {
        match then().await {
            Ok(_) => assert!(begun.elapsed() < Duration::from_secs(20), "nothing is compacted"),
            Err(error) => break error,
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    };
    assert!(matches!(gone, KvError::Compacted(_)), "{gone:?}");
    let now = kv.range(Range { key: "/a".into(), ..Range::default() }).await.unwrap();
    assert_eq!(now.kvs[0].value, &b"2"[..]);
    api.stop().await;
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_to_a_full_store_says_no_space() {
    let (folder, url) =
        (tempfile::tempdir().unwrap(), || format!("http://127.0.0.1:{}", port::free().unwrap()));
    let member = Member::run(folder.path(), url(), url(), None, "--quota-backend-bytes=8000000");
    let (api, maps) = (member.api().await, "/api/v1/namespaces/default/configmaps");
    let body = json!({"metadata": {"generateName": "m"}, "data": {"a": "x".repeat(500_000)}}).to_string();
    let mut answer = (201, String::new());
    for _ in 0..200 {
        answer = api.call("POST", maps, "application/json", &body).await;
        if answer.0 != 201 {
            break;
        }
    }
    assert!(
        answer.0 == 500 && answer.1.contains("the store has no space left"),
        "{}: {:.300}",
        answer.0,
        answer.1
    );
    assert_eq!(api.call("GET", "/api/v1/namespaces/default", "", "").await.0, 200, "reads continue");
    let put = Op::Put { key: "/other".into(), value: "x".into(), lease: 0 };
    let write = Txn { then: vec![put], ..Txn::default() };
    let remote = member.client(InProcess::default()).txn(write.clone()).await;
    assert!(matches!(remote, Err(KvError::NoSpace)), "{remote:?}");
    api.stop().await;

    // A member that could not write to its disk stops until there is space.
    let (kv, in_process) = (member.client(member.in_process.clone()), member.in_process.clone());
    member.stop().await;
    in_process.set_disk_full(true);
    let stopped = kv.txn(write).await;
    assert!(
        matches!(&stopped, Err(KvError::Unavailable(why)) if why.contains("no space left")),
        "{stopped:?}"
    );
}

/// The store restarts with a quota far below its data, as after a restore into a smaller store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_store_keeps_its_leaders_and_lets_users_delete_and_scale_down() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::start(folder.path());
    let api = member.api().await;
    let maps = "/api/v1/namespaces/default/configmaps";
    let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    let pods = "/api/v1/namespaces/default/pods";
    let sets = "/apis/apps/v1/namespaces/default/replicasets";
    let named = json!({"name": "a"});
    let spec = json!({"nodeName": "n", "containers": [{"name": "c", "image": "i"}]});
    let template = json!({"metadata": {"labels": named}, "spec": spec});
    let large = json!({"metadata": {"generateName": "m"}, "data": {"a": "x".repeat(900_000)}});
    let objects = [
        ("/api/v1/namespaces", json!({"metadata": named})),
        ("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})),
        (maps, json!({"metadata": {"name": "a", "finalizers": ["example.com/a"]}})),
        (leases, json!({"metadata": named, "spec": {"holderIdentity": "a"}})),
        (pods, json!({"metadata": named, "spec": spec})),
        (
            sets,
            json!({"metadata": named, "spec": {"replicas": 3, "selector": {"matchLabels": named}, "template": template}}),
        ),
    ];
    for (path, object) in objects.into_iter().chain(std::iter::repeat_n((maps, large), 6)) {
        let (code, answer) = api.call("POST", path, "application/json", &object.to_string()).await;
        assert_eq!(code, 201, "{answer:.300}");
    }
    api.stop().await;
    let (url, peer) = (member.url.clone(), member.peer.clone());
    member.stop().await;
    let member = Member::run(folder.path(), url, peer, None, "--quota-backend-bytes=2000000");
    let api = member.api().await;
    let check = async |method: &str, path: String, body: Value, expect: u16| {
        let content_type =
            if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let (code, answer) = api.call(method, &path, content_type, &body.to_string()).await;
        assert_eq!(code, expect, "{method} {path}: {answer:.300}");
        assert_eq!(answer.contains("the store has no space left"), expect == 500, "{answer:.300}");
    };
    let small = json!({"metadata": {"name": "b"}});
    check("POST", maps.into(), small.clone(), 500).await;
    check("PATCH", format!("{maps}/a"), json!({"data": {"a": "b"}}), 500).await;
    check("PATCH", format!("{sets}/a/scale"), json!({"spec": {"replicas": 10}}), 500).await;
    check("PATCH", format!("{sets}/a/scale"), json!({"spec": {"replicas": 0}}), 200).await;
    check("PATCH", format!("{leases}/a"), json!({"spec": {"holderIdentity": "another"}}), 200).await;

    // A writer that lets a status grow is stopped while deletions still have their part of the reserve.
    let mut writes = 0;
    loop {
        writes += 1;
        let body = json!({"status": {"message": "x".repeat(writes * 16_000)}}).to_string();
        let (code, _) =
            api.call("PATCH", &format!("{pods}/a/status"), "application/merge-patch+json", &body).await;
        if code != 200 {
            break;
        }
    }
    assert_eq!(writes, 33, "half of 1 MiB holds 32 such writes");
    for path in [format!("{pods}/a"), format!("{maps}/a"), "/api/v1/namespaces/a".into()] {
        check("DELETE", path, json!({}), 200).await;
    }
    check("PATCH", format!("{maps}/a"), json!({"metadata": {"finalizers": null}}), 200).await;
    check("GET", format!("{maps}/a"), json!({}), 404).await;
    check("DELETE", maps.into(), json!({}), 200).await;
    check("POST", maps.into(), small, 201).await;
    api.stop().await;
    member.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_objects_are_paged_by_the_member() {
    let folder = tempfile::tempdir().unwrap();
    let member = Member::start(folder.path());
    let store = member.client(InProcess::default());
    reads::large_objects_are_paged_and_rendered(Api::start(store.clone(), &[]).await).await;
    let maps = Range {
        key: "/registry/configmaps/default/".into(),
        end: Some("/registry/d".into()),
        ..Range::default()
    };
    let page = store.range(Range { max_bytes: 1 << 20, ..maps }).await.unwrap();
    assert_eq!((page.kvs.len(), page.more), (3, true));
    reads::objects_beyond_the_stores_limit_get_413(Api::start(store, &[]).await).await;
    reads::objects_beyond_the_stores_limit_get_413(member.api().await).await;
    member.stop().await;
}
