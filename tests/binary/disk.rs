//! Tests the real binary with a data directory that is full, belongs to another cluster, is not a directory,
//! or is in use. The member must report the problem and a remedy, and must not lose acknowledged writes.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use apiserver::store::{Etcd, EtcdConfig, Kv, Op, Range, Txn};

use crate::port;

/// Timeout for a member to start or exit.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(30);

/// A single-member store that is killed on drop.
struct Member {
    child: Child,
    log: PathBuf,
    client: String,
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn free_url() -> String {
    format!("http://127.0.0.1:{}", port::free().unwrap())
}

impl Member {
    /// Starts a member on a data directory; its log goes to a file in `logs`.
    fn start(logs: &Path, data: &Path, extra: &[&str]) -> Self {
        let (client, peer, metrics) = (free_url(), free_url(), free_url());
        // The cluster ID is derived from this address, so it must not change on restart. A single member gets
        // no peer connections.
        let address = "http://127.0.0.1:1";
        let log = logs.join("store.log");
        let child = Command::new(env!("CARGO_BIN_EXE_trireme"))
            .args(["store", "--name=m1", &format!("--data-dir={}", data.display())])
            .args([format!("--listen-client-urls={client}"), format!("--advertise-client-urls={client}")])
            .args([format!("--listen-peer-urls={peer}"), format!("--initial-advertise-peer-urls={address}")])
            .args([format!("--initial-cluster=m1={address}"), format!("--listen-metrics-urls={metrics}")])
            .args(extra)
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(&log).unwrap())
            .spawn()
            .unwrap();
        Self { child, log, client }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    /// Whether the log says that the member waits for disk space, with the error and the directory.
    fn is_waiting_for_space(&self, data: &Path) -> bool {
        let log = self.log();
        let mut lines = log.lines().filter(|line| line.contains("this member waits for free space"));
        let data = data.display().to_string();
        lines.any(|line| line.contains("No space left on device") && line.contains(&data))
    }

    /// A connection, once the member answers.
    async fn ready(&mut self) -> Etcd {
        let config = EtcdConfig { endpoints: vec![self.client.clone()], ..EtcdConfig::default() };
        let kv = Etcd::new(config).unwrap();
        let start = Instant::now();
        while kv.range(Range { key: "a".into(), ..Range::default() }).await.is_err() {
            assert!(self.child.try_wait().unwrap().is_none(), "it ended: {}", self.log());
            assert!(start.elapsed() < PROCESS_TIMEOUT, "the member does not respond: {}", self.log());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        kv
    }

    /// Waits until the member exits with an error, and returns its log.
    fn failure(mut self) -> String {
        let start = Instant::now();
        let status = loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                break status;
            }
            assert!(start.elapsed() < PROCESS_TIMEOUT, "the member does not exit: {}", self.log());
            std::thread::sleep(Duration::from_millis(20));
        };
        assert_eq!(status.code(), Some(1), "{}", self.log());
        assert!(!self.log().contains("panicked"), "{}", self.log());
        self.log()
    }
}

async fn put(kv: &Etcd, key: &str, value: Vec<u8>) -> bool {
    let op = Op::Put { key: key.into(), value: value.into(), lease: 0 };
    kv.txn(Txn { then: vec![op], ..Txn::default() }).await.is_ok()
}

async fn get(kv: &Etcd, key: &str) -> Option<Vec<u8>> {
    let page = kv.range(Range { key: key.into(), ..Range::default() }).await.unwrap();
    page.kvs.first().map(|kv| kv.value.to_vec())
}

/// Incompressible bytes.
fn random_bytes(seed: usize) -> Vec<u8> {
    let mut state = seed as u64 + 1;
    let step = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 56) as u8
    };
    std::iter::repeat_with(step).take(64 << 10).collect()
}

/// A small in-memory file system that is unmounted on drop.
struct Disk(tempfile::TempDir);

impl Disk {
    fn of(megabytes: usize) -> Self {
        let disk = Self(tempfile::tempdir().unwrap());
        disk.mount(&["-t", "tmpfs", "-o", &format!("size={megabytes}m"), "tmpfs"]);
        disk
    }

    fn grow(&self, megabytes: usize) {
        self.mount(&["-o", &format!("remount,size={megabytes}m")]);
    }

    /// Leaves no byte free.
    fn fill(&self) {
        let mut filler = std::fs::File::create(self.0.path().join("filler")).unwrap();
        for size in [1 << 16, 1 << 12, 1] {
            while filler.write_all(&vec![0; size]).is_ok() {}
        }
    }

    /// Keeps a member from freeing space in a directory: by deleting files, or by truncating a preallocated log.
    fn pin(&self, data: &Path) {
        let script = r#"find "$1" -type f -exec truncate --size=+0 {} + && cp --archive --link "$1" pinned"#;
        let mut shell = Command::new("sh");
        assert!(shell.args(["-c", script, "sh"]).arg(data).current_dir(&self.0).status().unwrap().success());
    }

    fn mount(&self, options: &[&str]) {
        let mounted = Command::new("mount").args(options).arg(self.0.path()).status().unwrap();
        assert!(mounted.success(), "this test needs root");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_full_disk_stops_the_member_until_there_is_space_and_loses_nothing() {
    let (disk, logs) = (Disk::of(40), tempfile::tempdir().unwrap());
    let data = disk.0.path().join("data");
    let mut member = Member::start(logs.path(), &data, &[]);
    let kv = member.ready().await;
    let mut acknowledged = 0;
    while put(&kv, &format!("k{acknowledged:04}"), random_bytes(acknowledged)).await {
        acknowledged += 1;
        assert!(acknowledged < 1000, "the disk is never full");
    }
    assert!(acknowledged > 20, "{acknowledged}");
    // Fill the disk completely, including the reserved space. A delete adds nothing to the stored data, but
    // its entry in the Raft log needs space.
    let start = Instant::now();
    while !member.is_waiting_for_space(&data) {
        let _ = std::fs::remove_file(data.join("ballast"));
        disk.fill();
        let key = "x".repeat(1 << 20);
        let _ = kv.txn(Txn { then: vec![Op::Delete { key }], ..Txn::default() }).await;
        assert!(member.child.try_wait().unwrap().is_none(), "it ended: {}", member.log());
        assert!(start.elapsed() < PROCESS_TIMEOUT, "the member ignores the full disk: {}", member.log());
    }
    // A member that starts on a full disk also waits for space.
    drop(member);
    disk.pin(&data);
    disk.fill();
    let mut member = Member::start(logs.path(), &data, &[]);
    let start = Instant::now();
    while !member.is_waiting_for_space(&data) {
        assert!(member.child.try_wait().unwrap().is_none(), "it ended: {}", member.log());
        assert!(start.elapsed() < PROCESS_TIMEOUT, "the member starts on a full disk: {}", member.log());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    disk.grow(256);
    let kv = member.ready().await;
    for i in 0..acknowledged {
        assert!(
            get(&kv, &format!("k{i:04}")).await == Some(random_bytes(i)),
            "acknowledged write {i} is gone"
        );
    }
    let start = Instant::now();
    while !put(&kv, "after", vec![1]).await {
        assert!(start.elapsed() < PROCESS_TIMEOUT, "writes are still rejected: {}", member.log());
    }
}

/// A few hundred of these log entries would fill the disk, so the log must be purged by size and not only by
/// count.
#[tokio::test]
#[ignore = "needs root"]
async fn a_log_of_large_objects_does_not_fill_the_disk() {
    let (disk, logs) = (Disk::of(400), tempfile::tempdir().unwrap());
    let mut member = Member::start(logs.path(), &disk.0.path().join("data"), &[]);
    let kv = member.ready().await;
    let value: Vec<u8> = (0..16).flat_map(random_bytes).collect();
    let mut written = 0;
    while written < 800 << 20 {
        assert!(put(&kv, "large", value.clone()).await, "after {written} bytes: {}", member.log());
        written += value.len();
        let page = kv.range(Range { key: "large".into(), ..Range::default() }).await.unwrap();
        kv.compact(page.revision).await.unwrap();
    }
    assert!(get(&kv, "large").await == Some(value));
}

#[tokio::test]
async fn a_data_directory_has_one_owner() {
    let (folder, logs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let data = folder.path().join("not/there/yet");
    let mut member = Member::start(logs.path(), &data, &[]);
    let kv = member.ready().await;
    assert!(put(&kv, "a", vec![1]).await);
    let other_log = tempfile::tempdir().unwrap();
    let second = Member::start(other_log.path(), &data, &[]).failure();
    let expect = format!("cannot open the data directory {}", data.display());
    assert!(second.contains(&expect) && second.contains("no other store runs on it"), "{second}");
    assert_eq!(get(&kv, "a").await, Some(vec![1]), "the first one does not notice");
    drop(member);
    let stranger = Member::start(other_log.path(), &data, &["--initial-cluster-token=another"]).failure();
    let expect = format!("the data directory {} belongs to a cluster with another", data.display());
    assert!(
        stranger.contains(&expect) && stranger.contains("give this member a directory of its own"),
        "{stranger}"
    );
    let mut member = Member::start(logs.path(), &data, &[]);
    let kv = member.ready().await;
    assert_eq!(get(&kv, "a").await, Some(vec![1]));
}

#[test]
fn a_data_directory_that_is_not_a_directory() {
    let (folder, logs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let check = |name: &str, expect: &str| {
        let data = folder.path().join(name);
        let said = Member::start(logs.path(), &data, &[]).failure();
        let expect = expect.replace("{data}", &data.display().to_string());
        assert!(said.contains(&expect), "{name}: {said}");
    };
    std::fs::write(folder.path().join("file"), "x").unwrap();
    check("file", "cannot open the data directory {data}");
    std::fs::create_dir_all(folder.path().join("etcd/member/wal")).unwrap();
    check("etcd", "the data directory {data} was written by etcd: give this member a directory of its own");
    std::fs::create_dir_all(folder.path().join("nameless/member/log")).unwrap();
    check("nameless", "the data directory {data} has a log but no identity file");
    std::fs::create_dir_all(folder.path().join("torn/member")).unwrap();
    std::fs::write(folder.path().join("torn/member/identity"), [1, 2, 3]).unwrap();
    check("torn", "the data directory {data} is damaged");
}
