//! Tests the store with third-party clients: the commands of Debian's etcdctl, and the locks and elections of
//! the `etcd-client` crate.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use etcd_client::{
    AlarmAction, AlarmType, Client, GetOptions, LeaseTimeToLiveOptions, LockOptions, MemberAddOptions,
    ProclaimOptions, PutOptions, ResignOptions,
};
use tokio::time::timeout;

use crate::port;

/// Timeout for anything that is expected to happen.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A single-member store that is killed on drop.
struct Store {
    child: Child,
    port: u16,
    folder: tempfile::TempDir,
}

impl Drop for Store {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Store {
    async fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (port, peer) = (port::free().unwrap(), port::free().unwrap());
        let child = Command::new(env!("CARGO_BIN_EXE_trireme"))
            .args([
                "store",
                "--log-level=warn",
                &format!("--data-dir={}", folder.path().join("data").display()),
            ])
            .arg(format!("--listen-peer-urls=http://127.0.0.1:{peer}"))
            .arg(format!("--initial-cluster=default=http://127.0.0.1:{peer}"))
            // Flags can also be given as environment variables, as for etcd.
            .env("ETCD_LISTEN_CLIENT_URLS", format!("http://127.0.0.1:{port}"))
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let store = Self { child, port, folder };
        let answers = async {
            while store.client().await.is_none() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(WAIT_TIMEOUT, answers).await.expect("the store answers");
        store
    }

    async fn client(&self) -> Option<Client> {
        let mut client = Client::connect([format!("127.0.0.1:{}", self.port)], None).await.ok()?;
        client.get("ready", None).await.ok().map(|_| client)
    }

    fn spawn_etcdctl(&self, words: &str) -> Child {
        Command::new("etcdctl")
            .env("ETCDCTL_API", "3")
            .arg(format!("--endpoints=http://127.0.0.1:{}", self.port))
            .args(words.split_whitespace())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("etcdctl must be installed: apt-get install etcd-client")
    }

    /// Runs a long-lived etcdctl command until it prints `expect`, and meanwhile repeats the command `doing`.
    async fn etcdctl_until(&self, words: &str, expect: &str, doing: &str) {
        let mut child = self.spawn_etcdctl(words);
        let output = BufReader::new(child.stdout.take().unwrap());
        let expected = expect.to_owned();
        let seen = tokio::task::spawn_blocking(move || {
            output.lines().map_while(Result::ok).any(|line| line.contains(&expected))
        });
        let start = Instant::now();
        while !seen.is_finished() && start.elapsed() < WAIT_TIMEOUT {
            self.etcdctl(doing, "");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(seen.await.unwrap(), "etcdctl {words} never said {expect:?}");
    }

    /// Runs etcdctl, which must succeed, and returns its output.
    fn etcdctl(&self, words: &str, input: &str) -> String {
        let mut child = self.spawn_etcdctl(words);
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        let done = child.wait_with_output().unwrap();
        let text =
            [done.stdout, done.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
        assert!(done.status.success(), "etcdctl {words}: {text}");
        text
    }
}

#[tokio::test]
#[ignore = "needs etcdctl"]
async fn etcdctl_runs_its_commands() {
    let store = Store::start().await;
    let check = |words: &str, input: &str, expect: &str| {
        let said = store.etcdctl(words, input);
        assert!(said.contains(expect), "etcdctl {words}: {said}");
    };
    check("put a 1", "", "OK");
    check("get a", "", "a\n1\n");
    check("txn", "value(\"a\") = \"1\"\n\nput b 2\n\nput c 3\n\n", "SUCCESS");
    check("get --prefix --keys-only b", "", "b");
    check("del b", "", "1");
    check("compaction 3", "", "compacted revision 3");
    let granted = store.etcdctl("lease grant 60", "");
    let lease = granted.split_whitespace().nth(1).unwrap();
    check(&format!("put --lease={lease} d 4"), "", "OK");
    check(&format!("lease timetolive --keys {lease}"), "", "attached keys([d])");
    check(&format!("lease keep-alive --once {lease}"), "", "keepalived with TTL(60)");
    check("lease list", "", lease);
    check(&format!("lease revoke {lease}"), "", "revoked");
    check("lock name echo held", "", "held");
    check("member list", "", "started, default");
    check("endpoint health", "", "is healthy");
    check("endpoint status", "", "3.5.");
    check("endpoint hashkv", "", ", ");
    check("alarm list", "", "");
    check("alarm disarm", "", "");
    check("defrag", "", "Finished defragmenting");
    let file = store.folder.path().join("saved.db").display().to_string();
    check(&format!("snapshot save {file}"), "", "Snapshot saved");
    // The file is not an etcd database, so `etcdctl snapshot status` cannot read it.
    let status =
        Command::new(env!("CARGO_BIN_EXE_trireme")).args(["store", "snapshot", "status", &file]).output();
    assert!(status.unwrap().status.success());
    check("check datascale --load=s --auto-compact", "", "PASS");
    check("user list", "", "");
    check("role list", "", "");
}

#[tokio::test]
#[ignore = "needs etcdctl"]
async fn etcdctl_follows_changes_and_members() {
    let store = Store::start().await;
    store.etcdctl_until("watch --prefix w", "seen", "put w1 seen").await;
    store.etcdctl_until("elect name proposal", "proposal", "get a").await;
    let mirror = format!("make-mirror --prefix=w --dest-prefix=mirror 127.0.0.1:{}", store.port);
    let mut mirror = store.spawn_etcdctl(&mirror);
    let start = Instant::now();
    while !store.etcdctl("get mirror1", "").contains("seen") {
        assert!(start.elapsed() < WAIT_TIMEOUT, "nothing is mirrored");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    mirror.kill().unwrap();
    mirror.wait().unwrap();
    let id = |list: &str, such: &str| {
        let line = list.lines().find(|line| line.contains(such)).unwrap();
        line.split(',').next().unwrap().to_owned()
    };
    let peer = port::free().unwrap();
    store.etcdctl(&format!("member add other --learner --peer-urls=http://127.0.0.1:{peer}"), "");
    let list = store.etcdctl("member list", "");
    let (own, other) = (id(&list, ", started"), id(&list, "unstarted"));
    store.etcdctl(&format!("member update {other} --peer-urls=http://127.0.0.1:1"), "");
    assert!(store.etcdctl("member list", "").contains("http://127.0.0.1:1,"));
    store.etcdctl(&format!("member remove {other}"), "");
    assert_eq!(store.etcdctl("member list", "").lines().count(), 1);
    store.etcdctl(&format!("move-leader {own}"), "");
}

#[tokio::test]
async fn calls_of_the_etcd_client_crate_succeed() {
    let store = Store::start().await;
    let mut client = store.client().await.unwrap();
    let lease = client.lease_grant(60, None).await.unwrap().id();
    client.put("k", "v", Some(PutOptions::new().with_lease(lease))).await.unwrap();
    let (mut keeper, mut kept) = client.lease_keep_alive(lease).await.unwrap();
    keeper.keep_alive().await.unwrap();
    assert_eq!(kept.message().await.unwrap().unwrap().ttl(), 60);
    let options = Some(LeaseTimeToLiveOptions::new().with_keys());
    assert_eq!(client.lease_time_to_live(lease, options).await.unwrap().keys(), [b"k"]);
    assert_eq!(client.leases().await.unwrap().leases()[0].id(), lease);
    let status = client.status().await.unwrap();
    assert!(status.leader() != 0 && status.raft_index() > 0);
    assert!(client.alarm(AlarmAction::Get, AlarmType::None, None).await.unwrap().alarms().is_empty());
    client.defragment().await.unwrap();
    client.hash().await.unwrap();
    assert_ne!(client.hash_kv(0).await.unwrap().hash(), 0);
    let (mut snapshot, mut bytes) = (client.snapshot().await.unwrap(), 0);
    while let Some(part) = snapshot.message().await.unwrap() {
        bytes += part.blob().len();
    }
    assert!(bytes > 0);
    let options = Some(MemberAddOptions::new().with_is_learner());
    let added = client.member_add(["http://127.0.0.1:1".to_owned()], options).await.unwrap();
    let other = added.member().unwrap().id();
    client.member_update(other, ["http://127.0.0.1:2".to_owned()]).await.unwrap();
    let early = client.member_promote(other).await.unwrap_err().to_string();
    assert!(early.contains("can only promote a learner member which is in sync with leader"), "{early}");
    client.member_remove(other).await.unwrap();
    assert_eq!(client.member_list().await.unwrap().members().len(), 1);
    client.move_leader(status.leader()).await.unwrap();
    client.compact(2, None).await.unwrap();
}

#[tokio::test]
async fn a_lock_has_one_holder() {
    let store = Store::start().await;
    let client = store.client().await.unwrap();
    let lock = async |mut client: Client| client.lock("name", None).await.unwrap().key().to_vec();
    let first = lock(client.clone()).await;
    // A client that stops waiting does not block later ones.
    assert!(timeout(Duration::from_millis(200), lock(client.clone())).await.is_err());
    let second = tokio::spawn(lock(client.clone()));
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert!(!second.is_finished(), "two clients hold the lock");
    client.clone().unlock(first.clone()).await.unwrap();
    let second = timeout(WAIT_TIMEOUT, second).await.expect("the next client gets the lock").unwrap();
    assert_ne!(first, second);
    client.clone().unlock(second).await.unwrap();
    timeout(WAIT_TIMEOUT, lock(client.clone())).await.expect("the lock is free");
}

#[tokio::test]
async fn a_cancelled_lock_call_leaves_no_key() {
    let store = Store::start().await;
    let mut client = store.client().await.unwrap();
    client.lock("name", None).await.unwrap();
    // Cancel the call at times that range from before the lease is granted to after the key is written.
    for wait in (0..40).map(|step| Duration::from_micros(250 * step)) {
        assert!(timeout(wait, client.lock("name", None)).await.is_err());
    }
    client.put("later", "", None).await.unwrap();
    let holder_alone = async {
        while client.get("name/", Some(GetOptions::new().with_prefix())).await.unwrap().count() > 1 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    // A leaked key would stay for the 60 s of its lease.
    timeout(3 * WAIT_TIMEOUT, holder_alone).await.expect("only the holder has a key");
}

#[tokio::test]
async fn a_cancelled_lock_call_keeps_the_key_of_a_holder_with_the_same_lease() {
    let store = Store::start().await;
    let mut client = store.client().await.unwrap();
    let lease = client.lease_grant(600, None).await.unwrap().id();
    let with_lease = || Some(LockOptions::new().with_lease(lease));
    for wait in (0..20).map(|step| Duration::from_micros(250 * step)) {
        // Retrying a cancelled call acquires the lock. Then the client, which now holds the lock, requests it
        // again.
        let _ = timeout(wait, client.lock("name", with_lease())).await;
        let key = client.lock("name", with_lease()).await.unwrap().key().to_vec();
        let _ = timeout(wait, client.lock("name", with_lease())).await;
        for _ in 0..2 {
            client.put("later", "", None).await.unwrap();
        }
        assert_eq!(client.get(key.clone(), None).await.unwrap().count(), 1, "after {wait:?}");
        client.unlock(key).await.unwrap();
    }
}

#[tokio::test]
async fn an_election_has_one_leader() {
    let store = Store::start().await;
    let mut client = store.client().await.unwrap();
    let none = client.leader("name").await.unwrap_err().to_string();
    assert!(none.contains("election: no leader"), "{none}");
    let (one, two) =
        (client.lease_grant(60, None).await.unwrap().id(), client.lease_grant(60, None).await.unwrap().id());
    let mut seen = client.observe("name").await.unwrap();
    let won = client.campaign("name", "one", one).await.unwrap();
    let key = won.leader().unwrap().clone();
    let mut other = client.clone();
    let second = tokio::spawn(async move { other.campaign("name", "two", two).await.unwrap() });
    let next = async |seen: &mut etcd_client::ObserveStream| {
        let said = timeout(WAIT_TIMEOUT, seen.message()).await.unwrap().unwrap().unwrap();
        said.kv().unwrap().value_str().unwrap().to_string()
    };
    assert_eq!(next(&mut seen).await, "one");
    let options = || Some(ProclaimOptions::new().with_leader(key.clone()));
    client.proclaim("news", options()).await.unwrap();
    assert_eq!(next(&mut seen).await, "news");
    assert!(!second.is_finished(), "two lead");
    client.resign(Some(ResignOptions::new().with_leader(key.clone()))).await.unwrap();
    timeout(WAIT_TIMEOUT, second).await.expect("the next one leads").unwrap();
    assert_eq!(next(&mut seen).await, "two");
    let late = client.proclaim("late", options()).await.unwrap_err().to_string();
    assert!(late.contains("election: not leader"), "{late}");
    // A leader whose lease is revoked loses the leadership.
    client.lease_revoke(two).await.unwrap();
    assert!(client.leader("name").await.is_err());
}
