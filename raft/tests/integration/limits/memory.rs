//! The memory that watches and backlogs cost. Each test runs in a process of its own, because it measures the resident size
//! of the whole process.

use super::{MIB, Store, Watching, creation, open, put};
use crate::harness::{Cluster, EXCLUSIVE, TIMEOUT, test_command};
use etcd::pb::{self, kv_client::KvClient};

/// Runs a test of this file in a child process and checks that it passes. Returns `false` in that child.
async fn ran_in_child(test: &str) -> bool {
    const IS_CHILD: &str = "MEMORY_TEST_CHILD";
    if std::env::var_os(IS_CHILD).is_some() {
        return false;
    }
    let _exclusive = EXCLUSIVE.lock().await;
    let output = test_command(&format!("limits::memory::{test}")).env(IS_CHILD, "1").output().await.unwrap();
    println!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    true
}

fn resident() -> usize {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap();
    text.split(' ').nth(1).unwrap().parse::<usize>().unwrap() * 4096
}

/// A stream with this number of watches.
async fn watch(store: &Store, key: &str, watches: usize) -> Watching {
    let create =
        pb::WatchCreateRequest { key: key.to_owned().into(), start_revision: 1, ..Default::default() };
    let (requests, mut responses) = open(store, &create).await;
    for _ in 1..watches {
        requests.send(creation(&create)).await.unwrap();
        assert!(responses.message().await.unwrap().unwrap().created);
    }
    (requests, responses)
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_idle_watches_cost_little() {
    if ran_in_child("ten_thousand_idle_watches_cost_little").await {
        return;
    }
    let store = Store::start("http", "").await;
    let mut kv = KvClient::new(store.channel());
    kv.put(put("k", 10)).await.unwrap();
    let before = resident();
    let mut streams = Vec::new();
    for _ in 0..100 {
        streams.push(watch(&store, "idle", 100).await);
    }
    let grown = resident().saturating_sub(before);
    for number in 0..300 {
        kv.put(put(&format!("k{}", number % 10), 1000)).await.unwrap();
    }
    let after = resident().saturating_sub(before);
    println!("10,000 watches on 100 streams: {} KiB, after 300 puts {} KiB", grown >> 10, after >> 10);
    // The limit covers the clients' memory too, because they run in this process.
    assert!(after < 80 * MIB, "{after}");
    kv.put(put("idle", 1)).await.unwrap();
    for (_, responses) in &mut streams {
        for _ in 0..100 {
            assert_eq!(responses.message().await.unwrap().unwrap().events.len(), 1);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_that_never_read_cost_a_bounded_amount() {
    if ran_in_child("watchers_that_never_read_cost_a_bounded_amount").await {
        return;
    }
    let store = Store::start("http", "").await;
    let mut kv = KvClient::new(store.channel());
    kv.put(put("k", 10)).await.unwrap();
    let mut streams = Vec::new();
    for _ in 0..4 {
        streams.push(watch(&store, "big", 1).await);
    }
    let before = resident();
    let mut revision = 0;
    for _ in 0..300 {
        revision = kv.put(put("big", MIB)).await.unwrap().into_inner().header.unwrap().revision;
    }
    let grown = resident().saturating_sub(before);
    println!("300 MiB of changes unread by 4 watchers: {} MiB", grown / MIB);
    assert!(grown < 150 * MIB, "{grown}");
    // A watcher that starts reading now gets all events, in order.
    let (_requests, mut responses) = streams.swap_remove(0);
    let mut seen = 2;
    while seen < revision {
        for event in responses.message().await.unwrap().unwrap().events {
            assert_eq!(event.kv.as_ref().map(|kv| kv.mod_revision), Some(seen + 1));
            seen += 1;
        }
    }
    // After a compaction, a lagging watch is cancelled.
    let compaction = pb::CompactionRequest { revision, physical: true };
    kv.compact(compaction).await.unwrap();
    let (_requests, mut responses) = streams.swap_remove(0);
    let last = loop {
        let said = responses.message().await.unwrap().unwrap();
        if said.canceled || said.events.iter().any(|e| e.kv.as_ref().unwrap().mod_revision == revision) {
            break said;
        }
    };
    assert_eq!((last.canceled, last.compact_revision), (true, revision));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_catches_up_needs_no_multiple_of_its_backlog() {
    const VALUES: usize = 160;
    let mut cluster = Cluster::started(3, "").await;
    let leader = cluster.leader().await;
    let behind = (leader + 1) % 3;
    cluster.stop(behind).await;
    let mut value = vec![0; MIB];
    rand::fill(&mut value[..]);
    for number in 1..=VALUES {
        let put = pb::PutRequest { value: value.clone().into(), ..put(&format!("k{number}"), 0) };
        cluster.kv(leader).put(put).await.unwrap();
    }
    let process = cluster.start_process(behind, &[]);
    let last = pb::RangeRequest { key: format!("k{VALUES}").into(), keys_only: true, ..Default::default() };
    let caught_up = async {
        while cluster.kv(behind).range(last.clone()).await.is_err() {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(2 * TIMEOUT, caught_up).await.unwrap();
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let peak =
        status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()).unwrap();
    println!("a backlog of {VALUES} MiB: {peak} KiB");
    assert!(peak.parse::<usize>().unwrap() << 10 < VALUES * MIB * 3 / 2, "{peak} KiB");
    cluster.kill(behind).await;
}
