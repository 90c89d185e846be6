//! The table of faults for store members, and their injection.
//!
//! Invariants:
//! - When injection returns, the fault is over and all members have rejoined.
//! - A fault without effect is an error: the process was not paused, the leader stayed, or no traffic was affected.
//! - Faults are marked in the workload's history. Their duration depends on the clients' progress, not on a timer.

use std::path::Path;
use std::time::Duration;

use guarantees::history::MemberEvent;

use super::links::{LinkState, Links};
use crate::store::members::{Kind, Members, Ports};
use crate::store::workload::Workload;
use crate::{Error, Result};

/// The number of writes that must succeed during a fault that the cluster tolerates.
const WRITES_DURING_FAULT: usize = 40;
/// The latency that is added to a delayed link.
const LINK_DELAY: Duration = Duration::from_millis(40);
/// The timeout for electing a new leader: many election timeouts.
const NEW_LEADER_TIMEOUT: Duration = Duration::from_secs(60);
/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The target of a fault.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Victim {
    /// The leader.
    Leader,
    /// One follower.
    Follower,
    /// All members, at the same time.
    All,
}

/// The action of a fault.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum FaultAction {
    /// Nothing.
    None,
    /// SIGKILL, then a restart.
    Kill,
    /// SIGTERM, then a restart.
    Stop,
    /// SIGSTOP, then SIGCONT once the other members have made progress. Repeated this number of times.
    Pause(usize),
    /// Sets the state of the victim's peer links in both directions.
    Links(LinkState),
    /// Sets the state of the victim's outgoing links only.
    Outbound(LinkState),
    /// Sets the state of the victim's incoming links only.
    Inbound(LinkState),
}

/// A named fault.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Fault {
    /// The name in scenarios and in `TRIREME_FAULT`.
    pub name: &'static str,
    /// The target.
    pub victim: Victim,
    /// The action of a fault.
    pub action: FaultAction,
}

const fn fault(name: &'static str, victim: Victim, action: FaultAction) -> Fault {
    Fault { name, victim, action }
}

/// All faults.
pub const FAULTS: &[Fault] = &[
    fault("none", Victim::Follower, FaultAction::None),
    fault("leader-killed", Victim::Leader, FaultAction::Kill),
    fault("follower-killed", Victim::Follower, FaultAction::Kill),
    fault("all-killed", Victim::All, FaultAction::Kill),
    fault("leader-stopped", Victim::Leader, FaultAction::Stop),
    fault("follower-stopped", Victim::Follower, FaultAction::Stop),
    fault("leader-paused", Victim::Leader, FaultAction::Pause(2)),
    fault("follower-paused", Victim::Follower, FaultAction::Pause(1)),
    fault("leader-isolated", Victim::Leader, FaultAction::Links(LinkState::Held)),
    fault("follower-isolated", Victim::Follower, FaultAction::Links(LinkState::Held)),
    fault("leader-cut-off", Victim::Leader, FaultAction::Links(LinkState::Cut)),
    fault("leader-mute", Victim::Leader, FaultAction::Outbound(LinkState::Held)),
    fault("leader-deaf", Victim::Leader, FaultAction::Inbound(LinkState::Held)),
    fault("follower-mute", Victim::Follower, FaultAction::Outbound(LinkState::Held)),
    fault("follower-deaf", Victim::Follower, FaultAction::Inbound(LinkState::Held)),
    fault("all-late", Victim::All, FaultAction::Links(LinkState::Delayed(LINK_DELAY))),
];

impl Fault {
    /// Looks up a fault by name.
    pub fn named(name: &str) -> Option<&'static Self> {
        FAULTS.iter().find(|fault| fault.name == name)
    }
}

/// A store with fault injection for its members and their peer links.
pub struct Store {
    /// The members.
    pub members: Members,
    links: Links,
}

impl Store {
    /// Starts three members behind proxies, with their data in a folder.
    pub async fn start(kind: Kind, folder: &Path, extra_flags: &[&str]) -> Result<Self> {
        let mut ports = (0..3).map(|_| Ports::free()).collect::<Result<Vec<Ports>>>()?;
        let peers: Vec<u16> = ports.iter().map(|ports| ports.peer).collect();
        let links = Links::start(folder, &peers).await?;
        for (ports, advertised) in ports.iter_mut().zip(links.ports()) {
            ports.advertised = *advertised;
        }
        let members = Members::start_on(kind, folder, &ports, extra_flags).await?;
        Ok(Self { members, links })
    }

    /// Injects a fault and recovers from it.
    pub async fn inject(&mut self, fault: &Fault, workload: &mut Workload) -> Result<()> {
        let leader = self.leader().await?;
        let victims = match fault.victim {
            Victim::Leader => vec![leader],
            Victim::Follower => vec![(leader + 1) % self.members.count()],
            Victim::All => (0..self.members.count()).collect(),
        };
        match fault.action {
            FaultAction::None => workload.wait_for_writes(WRITES_DURING_FAULT).await?,
            FaultAction::Kill => self.restart(&victims, false, workload).await?,
            FaultAction::Stop => self.restart(&victims, true, workload).await?,
            FaultAction::Pause(times) => {
                for _ in 0..times {
                    let victim =
                        if fault.victim == Victim::Leader { self.leader().await? } else { victims[0] };
                    self.pause(victim, workload).await?;
                }
            }
            FaultAction::Links(state) => {
                self.disturb_links(
                    |from, to| victims.contains(&from) || victims.contains(&to),
                    state,
                    &victims,
                    workload,
                )
                .await?;
            }
            FaultAction::Outbound(state) => {
                self.disturb_links(|from, _| victims.contains(&from), state, &victims, workload).await?
            }
            FaultAction::Inbound(state) => {
                self.disturb_links(|_, to| victims.contains(&to), state, &victims, workload).await?
            }
        }
        self.members.ready().await
    }

    /// Kills a follower and starts it again at once, so that it has to read what is on its disk.
    pub async fn restart_follower(&mut self, workload: &mut Workload) -> Result<()> {
        let follower = (self.leader().await? + 1) % self.members.count();
        workload.mark(follower, MemberEvent::Ended);
        self.members.kill(follower)?;
        workload.mark(follower, MemberEvent::Started);
        self.members.start_member(follower)
    }

    async fn leader(&mut self) -> Result<usize> {
        self.members.ready().await?;
        let leader = self.members.leader().await;
        leader.ok_or_else(|| timeout_error("a leader", "it was lost again right after it was elected"))
    }

    async fn restart(&mut self, victims: &[usize], graceful: bool, workload: &mut Workload) -> Result<()> {
        for victim in victims {
            workload.mark(*victim, MemberEvent::Ended);
            if graceful {
                self.members.stop(*victim).await?;
            } else {
                self.members.kill(*victim)?;
            }
        }
        if victims.len() < self.members.count() {
            workload.wait_for_writes(WRITES_DURING_FAULT).await?;
        }
        for victim in victims {
            workload.mark(*victim, MemberEvent::Started);
            self.members.start_member(*victim)?;
        }
        Ok(())
    }

    /// Pauses a member until the others have committed writes without it, under a new leader if it was the leader.
    async fn pause(&mut self, victim: usize, workload: &mut Workload) -> Result<()> {
        let was_leader = self.members.leader().await == Some(victim);
        self.members.pause(victim)?;
        workload.mark(victim, MemberEvent::Paused);
        let progress = self.wait_for_writes_without(victim, was_leader, workload).await;
        let stopped = self.is_stopped(victim);
        workload.mark(victim, MemberEvent::Resumed);
        self.members.resume(victim)?;
        progress?;
        if stopped { Ok(()) } else { Err(timeout_error("a pause", "the process was not stopped at its end")) }
    }

    /// Waits until the other members have committed writes without `victim`. If `was_leader` is true, first waits
    /// for a new leader.
    async fn wait_for_writes_without(
        &mut self,
        victim: usize,
        was_leader: bool,
        workload: &Workload,
    ) -> Result<()> {
        if was_leader {
            self.wait_for_new_leader(victim).await?;
        }
        workload.wait_for_writes(WRITES_DURING_FAULT).await
    }

    /// Waits until a member other than `old` is the leader.
    async fn wait_for_new_leader(&self, old: usize) -> Result<()> {
        let start = tokio::time::Instant::now();
        while self.members.leader().await.is_none_or(|leader| leader == old) {
            if start.elapsed() > NEW_LEADER_TIMEOUT {
                return Err(timeout_error("another leader", "see the members' logs"));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn is_stopped(&self, member: usize) -> bool {
        let process =
            self.members.pid(member).and_then(|pid| procfs::process::Process::new(pid.cast_signed()).ok());
        process.and_then(|process| process.stat().ok()).is_some_and(|stat| stat.state == 'T')
    }

    async fn disturb_links(
        &mut self,
        choose: impl Fn(usize, usize) -> bool,
        state: LinkState,
        victims: &[usize],
        workload: &mut Workload,
    ) -> Result<()> {
        let (before, leader) = (self.links.disturbed(), self.members.leader().await);
        victims.iter().for_each(|victim| workload.mark(*victim, MemberEvent::Disturbed));
        self.links.set(choose, state);
        // A leader that cannot send is replaced. One that cannot receive is replaced or steps down; both are accepted.
        let replaced =
            matches!(state, LinkState::Held | LinkState::Cut) && leader.is_some_and(|l| victims == [l]);
        let progress = self.wait_for_writes_without(victims[0], replaced, workload).await;
        self.links.heal();
        victims.iter().for_each(|victim| workload.mark(*victim, MemberEvent::Healed));
        progress?;
        if self.links.disturbed() > before {
            Ok(())
        } else {
            Err(timeout_error("a network fault", "no traffic was affected"))
        }
    }
}

fn timeout_error(what: &str, hint: &str) -> Error {
    Error::Timeout { what: what.into(), seconds: NEW_LEADER_TIMEOUT.as_secs(), hint: hint.into() }
}
