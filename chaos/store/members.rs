//! Runs the members of a store, Trireme's or etcd, as plain processes on loopback, for tests and benchmarks.
//!
//! Invariants:
//! - Both programs get the same flags.
//! - Only child processes that are not yet reaped are signalled. Dropping [`Members`] kills them all.
//! - Every wait polls for a state, and has a timeout whose error names the logs.

mod member;
use support::port;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use etcd_client::{Client, ConnectOptions};
use guarantees::MemberHash;
use nix::sys::signal::Signal;

use crate::{Error, Result};
use member::Member;

/// The timeout of a connection attempt or a status request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for members to agree on a leader, or to exit after SIGTERM.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Which program the members run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// This project's binary, called with the subcommand `store`.
    Ours(PathBuf),
    /// An etcd.
    Etcd(PathBuf),
}

impl Kind {
    /// The store's name in reports and folder names.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Ours(_) => "trireme",
            Self::Etcd(_) => "etcd",
        }
    }

    fn command_prefix(&self) -> (&Path, &'static [&'static str]) {
        match self {
            Self::Ours(program) => (program, &["store"]),
            Self::Etcd(program) => (program, &[]),
        }
    }
}

/// A member's status response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberStatus {
    /// The member ID.
    pub member: u64,
    /// The leader's member ID; 0 if there is no leader.
    pub leader: u64,
    /// Its Raft term.
    pub term: u64,
    /// The revision it has applied.
    pub revision: i64,
}

/// A member's memory usage, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Memory {
    /// The proportional set size (PSS), including mapped files.
    pub resident: u64,
    /// Resident anonymous memory.
    pub anonymous: u64,
}

/// The ports of a member on 127.0.0.1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// The port for client traffic.
    pub client: u16,
    /// The port for peer traffic.
    pub peer: u16,
    /// The advertised peer port: `peer`, or the port of a proxy in front of it.
    pub advertised: u16,
}

impl Ports {
    /// Picks unused ports.
    pub fn free() -> Result<Self> {
        let taken = || Error::Timeout {
            what: "a free port on 127.0.0.1".into(),
            seconds: 0,
            hint: "stop the programs that use ports 12000 to 31999".into(),
        };
        let (client, peer) = port::free().zip(port::free()).ok_or_else(taken)?;
        Ok(Self { client, peer, advertised: peer })
    }
}

/// The members of one store. Dropping it kills them; the folder stays.
pub struct Members {
    kind: Kind,
    members: Vec<Member>,
}

impl Members {
    /// Starts `count` members on unused ports, with their data and logs in `folder`, and waits until they have a
    /// leader. Existing data in the folder is reused. An extra flag `TRIREME_NAME=VALUE` sets a variable.
    pub async fn start(kind: Kind, folder: &Path, count: usize, extra_flags: &[&str]) -> Result<Self> {
        let ports = (0..count).map(|_| Ports::free()).collect::<Result<Vec<_>>>()?;
        Self::start_on(kind, folder, &ports, extra_flags).await
    }

    /// Like [`Members::start`], with the given ports for each member.
    pub async fn start_on(kind: Kind, folder: &Path, ports: &[Ports], extra_flags: &[&str]) -> Result<Self> {
        std::fs::create_dir_all(folder).map_err(Error::file("make", folder))?;
        let cluster = member::cluster(ports);
        let member = |(number, ports): (usize, &Ports)| {
            Member::new(&kind, folder, number, *ports, &cluster, extra_flags)
        };
        let members = ports.iter().enumerate().map(member).collect();
        let mut this = Self { kind, members };
        for number in 0..ports.len() {
            this.start_member(number)?;
        }
        this.ready().await?;
        Ok(this)
    }

    /// The data directory that a member gets in `folder`.
    pub fn data_dir(folder: &Path, number: usize) -> PathBuf {
        member::data_dir(folder, number)
    }

    /// The program that the members run.
    pub fn kind(&self) -> &Kind {
        &self.kind
    }

    /// The number of members, running or not.
    pub fn count(&self) -> usize {
        self.members.len()
    }

    /// The client URL of each member.
    pub fn client_urls(&self) -> Vec<String> {
        self.members.iter().map(Member::client_url).collect()
    }

    /// A client of one member alone.
    pub async fn client(&self, number: usize) -> Result<Client> {
        let url = self.members[number].client_url();
        let options = ConnectOptions::new().with_connect_timeout(REQUEST_TIMEOUT);
        Client::connect([&url], Some(options)).await.map_err(Error::api(format!("connect to {url}")))
    }

    /// Where a member writes its log.
    pub fn log(&self, number: usize) -> &Path {
        &self.members[number].log
    }

    /// Where a member keeps its data.
    pub fn data(&self, number: usize) -> &Path {
        &self.members[number].data
    }

    /// The member's PID, while it runs.
    pub fn pid(&self, number: usize) -> Option<u32> {
        self.members[number].pid()
    }

    /// A member's status; `None` if it is down or paused, or does not respond within a second.
    pub async fn status(&self, number: usize) -> Option<MemberStatus> {
        if !self.members[number].is_responsive() {
            return None;
        }
        let ask = async {
            let mut client = self.client(number).await.ok()?;
            let status = client.status().await.ok()?;
            let header = status.header()?;
            let (member, revision) = (header.member_id(), header.revision());
            Some(MemberStatus { member, leader: status.leader(), term: status.raft_term(), revision })
        };
        tokio::time::timeout(REQUEST_TIMEOUT, ask).await.ok().flatten()
    }

    /// The status of every member.
    async fn statuses(&self) -> Vec<Option<MemberStatus>> {
        futures::future::join_all((0..self.count()).map(|number| self.status(number))).await
    }

    /// The leader's index. If several members claim leadership, the highest term wins.
    pub async fn leader(&self) -> Option<usize> {
        find_leader(&self.statuses().await)
    }

    /// The highest term that any member knows of.
    pub async fn term(&self) -> Option<u64> {
        self.statuses().await.iter().flatten().map(|status| status.term).max()
    }

    /// Waits until all members that run and are not paused follow the same leader.
    pub async fn ready(&mut self) -> Result<()> {
        let start = Instant::now();
        loop {
            self.check_running()?;
            let status = self.statuses().await;
            if self.agree_on_leader(&status) {
                return Ok(());
            }
            if start.elapsed() > WAIT_TIMEOUT {
                return Err(self.timeout_error(format!("one leader of all members ({status:?})")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails with the last log line if a started member has exited unexpectedly.
    pub fn check_running(&mut self) -> Result<()> {
        self.members.iter_mut().try_for_each(Member::check_running)
    }

    /// The lines of the members' logs that report a repair or a loss of data. No crash may cause either.
    pub fn repairs(&self) -> Result<Vec<String>> {
        let is_repair = |line: &&str| ["repair", "lost its data"].iter().any(|words| line.contains(words));
        let mut lines = Vec::new();
        for Member { log, .. } in &self.members {
            let text = std::fs::read_to_string(log).map_err(Error::file("read", log))?;
            lines.extend(text.lines().filter(is_repair).map(String::from));
        }
        Ok(lines)
    }

    /// Each member's compact revision and `HashKV` hash at a revision.
    pub async fn hashes(&self, revision: i64) -> Result<Vec<MemberHash>> {
        let mut hashes = Vec::new();
        for number in 0..self.count() {
            let hash = self.client(number).await?.hash_kv(revision).await;
            let action = format!("read the hash of member {number} at revision {revision}");
            let hash = hash.map_err(Error::api(action))?;
            hashes.push((hash.compact_version(), hash.hash()));
        }
        Ok(hashes)
    }

    fn agree_on_leader(&self, status: &[Option<MemberStatus>]) -> bool {
        let expected = self.members.iter().filter(|member| member.is_responsive()).count();
        let Some(leader) = find_leader(status).and_then(|number| status[number]) else { return false };
        let follow = |status: &&MemberStatus| status.leader == leader.member && status.term == leader.term;
        expected > 0 && status.iter().flatten().filter(follow).count() == expected
    }

    fn timeout_error(&self, what: String) -> Error {
        let folder = self.members.first().and_then(|member| member.log.parent());
        let hint = format!("their logs are in {}", folder.unwrap_or(Path::new(".")).display());
        Error::Timeout { what, seconds: WAIT_TIMEOUT.as_secs(), hint }
    }

    /// Starts a member that is not running. Use `ready` to wait until it has joined.
    pub fn start_member(&mut self, number: usize) -> Result<()> {
        self.members[number].start()
    }

    /// Kills a member (SIGKILL) and reaps its process.
    pub fn kill(&mut self, number: usize) -> Result<()> {
        self.members[number].kill()
    }

    /// Stops a member (SIGTERM) and waits until it exits.
    pub async fn stop(&mut self, number: usize) -> Result<()> {
        self.terminate(number)?;
        let start = Instant::now();
        while self.pid(number).is_some() && !self.members[number].has_exited()? {
            if start.elapsed() > WAIT_TIMEOUT {
                return Err(self.timeout_error(format!("the exit of member {}", self.members[number].name)));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Sends SIGTERM to a member without waiting.
    pub fn terminate(&mut self, number: usize) -> Result<()> {
        self.members[number].signal(Signal::SIGTERM)
    }

    /// Pauses a member (SIGSTOP).
    pub fn pause(&mut self, number: usize) -> Result<()> {
        self.members[number].signal(Signal::SIGSTOP)
    }

    /// Resumes a paused member (SIGCONT).
    pub fn resume(&mut self, number: usize) -> Result<()> {
        self.members[number].signal(Signal::SIGCONT)
    }

    /// The processor time that a member's process has used, in user and kernel mode.
    pub fn cpu_seconds(&self, number: usize) -> Result<f64> {
        self.members[number].cpu_seconds()
    }

    /// The processor time of all members that run.
    pub fn cpu_seconds_of_all(&self) -> Result<f64> {
        let running = self.members.iter().filter(|member| member.pid().is_some());
        running.map(Member::cpu_seconds).sum()
    }

    /// The memory that a member's process takes.
    pub fn memory(&self, number: usize) -> Result<Memory> {
        self.members[number].memory()
    }
}

/// The member with the highest term among those that report themselves as leader.
fn find_leader(status: &[Option<MemberStatus>]) -> Option<usize> {
    let leaders =
        status.iter().enumerate().filter_map(|(number, status)| status.map(|status| (number, status)));
    let leaders = leaders.filter(|(_, status)| status.leader != 0 && status.leader == status.member);
    leaders.max_by_key(|(_, status)| status.term).map(|(number, _)| number)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(member: u64, leader: u64, term: u64) -> Option<MemberStatus> {
        Some(MemberStatus { member, leader, term, revision: 1 })
    }

    #[test]
    fn the_leader_with_the_highest_term_wins() {
        let check = |all: &[Option<MemberStatus>], expect: Option<usize>| {
            assert_eq!(find_leader(all), expect, "{all:?}")
        };
        check(&[], None);
        check(&[None, status(2, 0, 5), status(3, 0, 5)], None);
        check(&[status(1, 2, 5), status(2, 2, 5), None], Some(1));
        check(&[status(1, 1, 4), status(2, 2, 5), status(3, 2, 5)], Some(1));
        check(&[status(1, 2, 5), None, status(3, 2, 5)], None);
    }

    /// Runs on Debian's etcd, and so covers any program that accepts etcd's flags.
    #[tokio::test]
    async fn members_are_killed_stopped_paused_and_started_again() {
        let folder = tempfile::tempdir().unwrap();
        let etcd = Kind::Etcd("/usr/bin/etcd".into());
        let mut members = Members::start(etcd, folder.path(), 3, &[]).await.unwrap();
        let first = members.leader().await.unwrap();
        members.kill(first).unwrap();
        assert_eq!((members.pid(first), members.status(first).await), (None, None));
        assert!(members.kill(first).is_err(), "it does not run");
        members.ready().await.unwrap();
        let second = members.leader().await.unwrap();
        assert_ne!(first, second);
        members.start_member(first).unwrap();
        members.ready().await.unwrap();
        members.pause(second).unwrap();
        members.ready().await.unwrap();
        assert_ne!(members.leader().await, Some(second));
        members.resume(second).unwrap();
        members.ready().await.unwrap();
        members.stop(second).await.unwrap();
        assert!(members.pid(second).is_none() && members.memory(first).unwrap().resident > 1 << 20);
        assert!(members.cpu_seconds_of_all().unwrap() > 0.0);
    }

    #[tokio::test]
    async fn a_member_that_fails_to_start_reports_the_cause() {
        let folder = tempfile::tempdir().unwrap();
        let etcd = Kind::Etcd("/usr/bin/etcd".into());
        let error = Members::start(etcd, folder.path(), 1, &["--no-such-flag"]).await.err().unwrap();
        assert!(matches!(error, Error::Died { .. }), "{error}");
    }
}
