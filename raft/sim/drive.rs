//! One run: start the members, inject random faults (`faults.rs`), heal them, and check the result.
//!
//! After healing, every member must serve again, every watch must catch up, every lease must expire, and all
//! members must have the same data.

use super::{
    faults::Faults,
    hosts::Hosts,
    leases, require,
    world::{World, name},
};
use crate::{mvcc::record::Record, services::member::Member};
use guarantees::history::{Call, Request, Span};
use simulation::{
    conditions::{Conditions, Extremes},
    elapsed,
};
use std::{
    fmt::{self, Display, Formatter},
    rc::Rc,
    sync::Arc,
    time::Duration,
};

/// Slower conditions leave few writes between two faults. `ordeals.rs` has them.
const EXTREMES: Extremes = Extremes { round_trip_millis: 300, sync_millis: 300, megabits: 1 };
/// Timeout for the first election.
const FIRST_LEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long faults are injected.
const FAULT_DURATION: Duration = Duration::from_secs(5);
/// Timeout for recovering after the faults have ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(20);

/// The statistics of a run.
pub(super) struct Report {
    world: Rc<World>,
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (recorder, stats) = (self.world.recorder.borrow(), self.world.stats.borrow());
        let history = &recorder.history;
        let answered = || history.calls.iter().filter(|call| call.answer.is_ok());
        let compactions = answered().filter(|call| matches!(call.request, Request::Compact { .. })).count();
        let leases = answered().filter(|call| matches!(call.request, Request::Grant { .. })).count();
        let responses =
            history.watches.iter().flat_map(|watch| &watch.responses).filter(|r| !r.created).count();
        write!(
            f,
            "seed={} trace={:016x} revisions={} calls={} acknowledged={} compactions={compactions} leases={leases} \
             watches={} watch-responses={responses} leaders={}",
            self.world.seed,
            recorder.trace(),
            self.world.observer.borrow().revision(),
            history.calls.len(),
            answered().count(),
            history.watches.len(),
            stats.leaders.len(),
        )?;
        stats.counts.iter().try_for_each(|(name, times)| write!(f, " {name}={times}"))
    }
}

/// Runs a seed. The error describes the violated guarantee.
pub(super) async fn run(world: &Rc<World>) -> Result<Report, String> {
    if world.seed % 2 == 1 {
        world.conditions.set(Conditions::draw(world.seed, EXTREMES));
    }
    let hosts = Hosts::start(world);
    let _slow = world.conditions.get().impose(&hosts.machines);
    Run { faults: Faults::new(hosts), world: world.clone() }.execute().await?;
    Ok(Report { world: world.clone() })
}

struct Run {
    faults: Faults,
    world: Rc<World>,
}

impl Run {
    async fn execute(&mut self) -> Result<(), String> {
        let world = self.world.clone();
        self.run_until(FIRST_LEADER_TIMEOUT, "no first leader", |world| {
            require(!world.stats.borrow().leaders.is_empty(), String::new)
        })
        .await?;
        let end = elapsed() + FAULT_DURATION;
        while elapsed() < end {
            self.step(true).await?;
        }
        let healed = world.recorder.borrow_mut().tick(&"healed");
        self.faults.heal();
        let after = "after all faults have ended";
        self.run_until(RECOVERY_TIMEOUT, after, |world| check_serving(world, healed)).await?;
        world.draining.set(true);
        self.run_until(RECOVERY_TIMEOUT, after, |world| check_converged(world, healed)).await?;
        check_history(&world)?;
        check_member_data(&world)
    }

    async fn step(&mut self, inject_faults: bool) -> Result<(), String> {
        self.faults.hosts.advance().await?;
        for server in self.world.running.borrow().iter().flatten() {
            self.record_leader(server);
        }
        self.faults.step(inject_faults);
        Ok(())
    }

    /// Records the member if openraft reports it as the leader.
    fn record_leader(&self, server: &Member) {
        use openraft::{ServerState, async_runtime::watch::WatchReceiver};
        let metrics = server.node.local.raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state == ServerState::Leader {
            self.world.stats.borrow_mut().leaders.insert((metrics.current_term, server.config.id));
        }
    }

    async fn run_until(
        &mut self,
        limit: Duration,
        what: &str,
        done: impl Fn(&World) -> Result<(), String>,
    ) -> Result<(), String> {
        let end = elapsed() + self.world.conditions.get().allow(limit);
        while let Err(missing) = done(&self.world) {
            if elapsed() > end {
                return Err(format!("{what}: {missing}: {}", describe(&self.world)));
            }
            self.step(false).await?;
        }
        Ok(())
    }
}

/// The state of all members, for error messages.
pub(super) fn describe(world: &World) -> String {
    let one = |server: &Option<Arc<Member>>| {
        let Some(server) = server else { return "down".into() };
        let machine = &server.node.local.machine;
        let (leader, voters) = (server.node.leader(), server.node.local.voters());
        let applied = machine.applied();
        format!(
            "{:x}: leader {leader:x?} voters {voters:x?} applied {applied} revision {}",
            server.config.id,
            machine.revision()
        )
    };
    let members: Vec<String> = world.running.borrow().iter().map(one).collect();
    format!(
        "{members:?} members at {:?}, newest revision {}",
        world.members(),
        world.observer.borrow().revision()
    )
}

/// The members that have not served writes or linearizable reads since event number `since`.
fn not_serving(world: &World, since: u64) -> Vec<usize> {
    let recorder = world.recorder.borrow();
    let serves = |host: usize| {
        let fresh = |call: &&Call| {
            let stale = matches!(call.request, Request::Range { serializable: true, .. });
            call.member == host && !stale && call.answer.is_ok()
        };
        recorder.calls_since(since).filter(fresh).count() >= 3
    };
    world.members().into_iter().filter(|host| !serves(*host)).collect()
}

fn check_serving(world: &World, since: u64) -> Result<(), String> {
    let not_serving = not_serving(world, since);
    require(not_serving.is_empty(), || format!("{not_serving:?} do not serve"))
}

/// Checks that no call is open, no lease is left, and all members and watches are at the newest revision.
fn check_converged(world: &World, since: u64) -> Result<(), String> {
    let (recorder, observer) = (world.recorder.borrow(), world.observer.borrow());
    let pending = recorder.pending_calls.iter().map(|index| &recorder.history.calls[*index]);
    let open: Vec<_> = pending.filter(|call| call.invoked > since).collect();
    require(open.is_empty(), || format!("calls are not answered: {open:?}"))?;
    let running = world.running.borrow();
    let machines = running.iter().flatten().map(|server| server.node.local.machine.saved());
    let states: Vec<_> = machines.map(|saved| (saved.applied, saved.revision, saved.compacted)).collect();
    let newest = observer.revision();
    let same = states.iter().all(|state| *state == states[0] && state.1 == newest);
    require(same && states.len() == world.members().len(), || format!("members differ: {states:?}"))?;
    let memberships = running.iter().flatten().map(|server| server.node.local.membership());
    let joint = memberships.filter(|membership| membership.get_joint_config().len() > 1).count();
    require(joint == 0, || format!("{joint} members wait for the end of a membership change"))?;
    let left: Vec<_> = observer.keys.values().filter(|kv| kv.lease != 0).collect();
    require(left.is_empty(), || format!("leases do not end: {left:?}"))?;
    let watches = &recorder.history.watches;
    let behind = recorder.open_watches.iter().filter(|index| watches[**index].span == Span::all());
    let behind: Vec<_> = behind
        .map(|index| (index, recorder.watched_up_to[*index]))
        .filter(|(_, up_to)| *up_to < newest)
        .collect();
    require(behind.is_empty(), || format!("watches have not reached revision {newest}: {behind:?}"))
}

/// Checks the clients' history against etcd's guarantees and the members' commit log.
fn check_history(world: &World) -> Result<(), String> {
    let (recorder, observer) = (world.recorder.borrow(), world.observer.borrow());
    let violations = guarantees::check_with_log(&recorder.history, &observer.commits);
    require(violations.is_empty(), || format!("{} (1 of {} violations)", violations[0], violations.len()))?;
    leases::check(&recorder, &observer)
}

/// Checks that all members have the same history, and the keys that the commit log leaves.
fn check_member_data(world: &World) -> Result<(), String> {
    let running = world.running.borrow();
    let last = &world.observer.borrow().keys;
    let mut first = None;
    for host in world.members() {
        let Some(server) = &running[host] else { continue };
        let machine = &server.node.local.machine;
        // All members have the same compacted revision by now, so all their hashes must match.
        let history = machine.compacted().max(1)..=machine.revision();
        let hash = history.map(|revision| machine.hash(revision)).collect::<Result<Vec<_>, _>>();
        let hash = hash.map_err(|error| error.to_string())?;
        let same = *first.get_or_insert_with(|| hash.clone()) == hash;
        require(same, || format!("the history of {} differs from the others': {hash:?}", name(host)))?;
        let (_, found) = machine.range(&all_keys(), None).map_err(|error| error.to_string())?;
        let records = found.iter().flat_map(|found| &found.kvs).map(Record::open);
        let found = records.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())?;
        let expected = last.values().map(|kv| (kv.key.as_bytes(), kv.value.as_bytes()));
        if !expected.eq(found.iter().map(|kv| (&kv.key[..], &kv.value[..]))) {
            return Err(format!("{} holds {found:?} instead of {last:?}", name(host)));
        }
    }
    Ok(())
}

fn all_keys() -> crate::mvcc::command::Range {
    let all = bytes::Bytes::from_static(&[0]);
    crate::mvcc::command::Range { key: all.clone(), end: all, ..Default::default() }
}
