//! A test cluster in this process, with real sockets, disks and mutual TLS between the members.

pub(crate) use support::port;

use clap::Parser;
use etcd::pb::{
    self, cluster_client::ClusterClient, kv_client::KvClient, maintenance_client::MaintenanceClient,
};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use std::{
    path::{Path, PathBuf},
    time::{Duration, Instant},
};
use tokio::{task::JoinHandle, time::timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    flags: raft::Flags,
}

pub(crate) struct Running {
    pub(crate) stop: CancellationToken,
    pub(crate) task: JoinHandle<Result<(), raft::Error>>,
}

/// A timeout that is generous enough for a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Time after which a call or a shutdown counts as hung. It exceeds a member's wait for a new ID.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(90);

/// The longest allowed gap between writes while a member fails, on a busy machine. `sim/failover.rs` has the
/// tight bound.
pub(crate) const MAX_WRITE_GAP: Duration = Duration::from_secs(5);

/// Runs the members of one test at a time, so that timings are meaningful.
pub(crate) static EXCLUSIVE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

pub(crate) struct Cluster {
    _exclusive: tokio::sync::MutexGuard<'static, ()>,
    pub(crate) folder: tempfile::TempDir,
    pub(crate) ports: Vec<(u16, u16)>,
    pub(crate) members: Vec<Option<Running>>,
    pub(crate) flags: &'static str,
    /// The number of initial members; later ones were added.
    pub(crate) first: usize,
}

/// Parses a member's command line, and sets up the process for running the member.
pub(crate) fn member_flags(command: &str) -> raft::Flags {
    install_crypto_provider();
    Command::try_parse_from(command.split_whitespace()).unwrap().flags
}

fn install_crypto_provider() {
    // Another test of this process may have set it.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
}

/// Writes a CA to `NAME.ca`, and to `NAME.crt` and `NAME.key` a certificate that it signed, which is valid for
/// both servers and clients.
pub(crate) fn write_certificates(folder: &Path, name: &str) {
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let ca = params.self_signed(&key).unwrap();
    let issuer = Issuer::new(params, key);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let names = vec!["localhost".to_owned(), "127.0.0.1".to_owned()];
    let certificate = CertificateParams::new(names).unwrap().signed_by(&key, &issuer).unwrap();
    std::fs::write(folder.join(format!("{name}.ca")), ca.pem()).unwrap();
    std::fs::write(folder.join(format!("{name}.crt")), certificate.pem()).unwrap();
    std::fs::write(folder.join(format!("{name}.key")), key.serialize_pem()).unwrap();
}

/// The command that runs one test of this program, ignored or not, in a process of its own.
pub(crate) fn test_command(test: &str) -> tokio::process::Command {
    let program = std::env::current_exe().unwrap();
    let args = ["--exact", test, "--include-ignored", "--nocapture"];
    // A filter that matches no test would exit successfully.
    let listed = std::process::Command::new(&program).args(args).arg("--list").output().unwrap();
    assert!(String::from_utf8_lossy(&listed.stdout).contains(test), "no test is named {test}");
    let mut command = tokio::process::Command::new(program);
    command.args(args).kill_on_drop(true);
    command
}

/// The folder for members' data: `/dev/shm` if it is large enough and allows loading libraries. Next to a
/// running compiler a real fsync takes up to half a second, which would trigger leadership transfers in any
/// test. Tests of slow and full disks bring their own disks, and the fault tests use real ones.
pub(crate) fn fast_temp_dir() -> PathBuf {
    use nix::sys::statvfs::{FsFlags, statvfs};
    let fits = statvfs("/dev/shm").is_ok_and(|memory| {
        memory.blocks_available() * memory.fragment_size() >= 4 << 30
            && !memory.flags().contains(FsFlags::ST_NOEXEC)
    });
    if fits { "/dev/shm".into() } else { std::env::temp_dir() }
}

/// Stops the members and waits: RocksDB crashes if the process exits while a database is closing.
impl Drop for Cluster {
    fn drop(&mut self) {
        let members: Vec<Running> = self.members.iter_mut().filter_map(Option::take).collect();
        members.iter().for_each(|member| member.stop.cancel());
        let ended =
            timeout(HANG_TIMEOUT, futures::future::join_all(members.into_iter().map(|member| member.task)));
        let ended = tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(ended));
        assert!(ended.is_ok() || std::thread::panicking(), "a member does not stop");
    }
}

impl Cluster {
    pub(crate) async fn new(size: usize, flags: &'static str) -> Self {
        install_crypto_provider();
        let folder = tempfile::tempdir_in(fast_temp_dir()).unwrap();
        write_certificates(folder.path(), "peer");
        let ports = (0..size).map(|_| (port::free().unwrap(), port::free().unwrap())).collect();
        Self {
            _exclusive: EXCLUSIVE.lock().await,
            folder,
            ports,
            members: (0..size).map(|_| None).collect(),
            flags,
            first: size,
        }
    }

    pub(crate) async fn started(size: usize, flags: &'static str) -> Self {
        let mut cluster = Self::new(size, flags).await;
        for number in 0..size {
            cluster.start(number);
        }
        cluster.leader().await;
        cluster.published().await;
        cluster
    }

    /// Waits until every member knows the names of all. A member that loses its data before it has published
    /// its name is taken for one that has not started yet, as in etcd.
    pub(crate) async fn published(&self) {
        let deadline = Instant::now() + TIMEOUT;
        for number in self.running() {
            let mut client = ClusterClient::new(self.channel(number));
            loop {
                let listed = client.member_list(pb::MemberListRequest { linearizable: false }).await;
                let members = listed.unwrap().into_inner().members;
                if members.iter().filter(|member| !member.name.is_empty()).count() == self.first {
                    break;
                }
                assert!(Instant::now() < deadline, "not all have published their names: {members:?}");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }

    pub(crate) fn data(&self, number: usize) -> PathBuf {
        self.folder.path().join(format!("m{number}"))
    }

    pub(crate) fn peer_url(&self, number: usize) -> String {
        format!("https://127.0.0.1:{}", self.ports[number].1)
    }

    /// Allocates ports and a slot for a new member. Returns its index.
    pub(crate) fn add_slot(&mut self) -> usize {
        self.ports.push((port::free().unwrap(), port::free().unwrap()));
        self.members.push(None);
        self.members.len() - 1
    }

    /// A member's command line.
    fn command(&self, number: usize) -> String {
        let added = (number >= self.first).then_some(number);
        let named = (0..self.first).chain(added).map(|n| format!("m{n}={}", self.peer_url(n)));
        let cluster: Vec<String> = named.collect();
        let state = if added.is_some() { "existing" } else { "new" };
        let (client, peer) = self.ports[number];
        let (data, folder) = (self.data(number), self.folder.path().display().to_string());
        let certificates = format!(
            "--peer-cert-file {folder}/peer.crt --peer-key-file {folder}/peer.key --peer-trusted-ca-file \
             {folder}/peer.ca --peer-client-cert-auth"
        );
        let certificates = if self.flags.contains("--peer-auto-tls") { "" } else { &certificates };
        format!(
            "store --name m{number} --data-dir {} --listen-client-urls http://127.0.0.1:{client} \
             --listen-peer-urls https://127.0.0.1:{peer} --initial-cluster {} {certificates} \
             --initial-cluster-state {state} {}",
            data.display(),
            cluster.join(","),
            self.flags,
        )
    }

    pub(crate) fn start(&mut self, number: usize) {
        self.start_with(number, "");
    }

    pub(crate) fn start_with(&mut self, number: usize, more_flags: &str) {
        let flags = member_flags(&format!("{} {more_flags}", self.command(number)));
        let stop = CancellationToken::new();
        let token = stop.clone();
        let task = tokio::spawn(async move {
            loop {
                match raft::run(flags.clone(), etcd::InProcess::default(), token.clone()).await {
                    // The previous instance's threads release its files and ports a moment after it ends.
                    Err(error @ (raft::Error::Disk { .. } | raft::Error::Listen { .. })) => {
                        println!("member {number} starts again: {error:?}");
                        if timeout(Duration::from_millis(20), token.cancelled()).await.is_ok() {
                            return Ok(());
                        }
                    }
                    ended => return ended.inspect_err(|error| println!("member {number} ends: {error:?}")),
                }
            }
        });
        self.members[number] = Some(Running { stop, task });
    }

    /// Starts a member as a process of its own, with these variables in its environment. Returns its process ID.
    pub(crate) fn start_process(&mut self, number: usize, environment: &[(&str, &Path)]) -> u32 {
        let log = std::fs::File::create(self.data(number).with_extension("log")).unwrap();
        let mut child = test_command("cluster::stall::member_process")
            .env("MEMBER", self.command(number))
            .envs(environment.iter().copied())
            .stdout(std::process::Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap();
        let id = child.id().unwrap();
        let stop = CancellationToken::new();
        let token = stop.clone();
        let task = tokio::spawn(async move {
            if token.run_until_cancelled(child.wait()).await.is_none() {
                child.kill().await.unwrap();
            }
            Ok(())
        });
        self.members[number] = Some(Running { stop, task });
        id
    }

    /// Aborts a member without a graceful shutdown.
    pub(crate) async fn kill(&mut self, number: usize) {
        let member = self.members[number].take().unwrap();
        member.task.abort();
        assert!(member.task.await.unwrap_err().is_cancelled());
    }

    pub(crate) async fn stop(&mut self, number: usize) {
        self.members[number].as_ref().unwrap().stop.cancel();
        self.ended(number).await.unwrap();
    }

    /// Waits until a member has ended by itself.
    pub(crate) async fn ended(&mut self, number: usize) -> Result<(), raft::Error> {
        let ended = timeout(HANG_TIMEOUT, &mut self.members[number].as_mut().unwrap().task).await;
        let ended = ended.unwrap_or_else(|_| panic!("member {number} does not end"));
        self.members[number] = None;
        ended.unwrap()
    }

    pub(crate) fn channel(&self, number: usize) -> Channel {
        let url = format!("http://127.0.0.1:{}", self.ports[number].0);
        Channel::from_shared(url)
            .unwrap()
            .timeout(HANG_TIMEOUT)
            .connect_timeout(Duration::from_secs(1))
            .connect_lazy()
    }

    pub(crate) fn kv(&self, number: usize) -> KvClient<Channel> {
        KvClient::new(self.channel(number)).max_decoding_message_size(usize::MAX)
    }

    pub(crate) fn running(&self) -> Vec<usize> {
        (0..self.members.len()).filter(|number| self.members[*number].is_some()).collect()
    }

    /// The leader's index, once all running members agree on it.
    pub(crate) async fn leader(&self) -> usize {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let mut seen = Vec::new();
            for number in self.running() {
                let status = MaintenanceClient::new(self.channel(number)).status(pb::StatusRequest {}).await;
                let Ok(status) = status.map(tonic::Response::into_inner) else { continue };
                let own = status.header.unwrap().member_id;
                seen.push((number, own, status.leader));
            }
            let leader = seen.iter().find(|(_, own, leader)| own == leader);
            if let Some((number, own, _)) = leader
                && seen.len() == self.running().len()
                && seen.iter().all(|(_, _, leader)| leader == own)
            {
                return *number;
            }
            assert!(Instant::now() < deadline, "no leader: {seen:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until all members that run have the same keys and values at the same revision.
    pub(crate) async fn agree(&self) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let mut hashes = Vec::new();
            for number in self.running() {
                let mut client = MaintenanceClient::new(self.channel(number));
                let asked = client.hash_kv(pb::HashKvRequest { revision: 0 }).await;
                hashes.extend(asked.map(|h| h.into_inner()).map(|h| (h.hash_revision, h.hash)).ok());
            }
            hashes.dedup();
            if hashes.len() == 1 {
                return;
            }
            assert!(Instant::now() < deadline, "members differ: {hashes:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

pub(crate) fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

pub(crate) fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: vec![0].into(), range_end: vec![0].into(), ..Default::default() }
}

pub(crate) async fn keys(kv: &mut KvClient<Channel>) -> Vec<String> {
    let found = kv.range(all()).await.unwrap().into_inner();
    found.key_values().unwrap().iter().map(|kv| String::from_utf8_lossy(&kv.key).into_owned()).collect()
}
