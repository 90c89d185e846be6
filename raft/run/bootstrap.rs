//! Starts openraft, and bootstraps or joins the cluster.

use crate::{
    consensus::{
        applier::{Applier, Raft},
        elections,
        node::{self, Node},
        rejoin::{self, BootstrapState},
    },
    error::Error,
    flags::Config,
    identity::Identity,
    network::{peers::Peers, transport::Transport},
    storage::log::Log,
    types::{PeerNode, TypeConfig},
    work::mutant,
};
use openraft::{ConfigError, SnapshotPolicy, errors::RaftError};
use std::{collections::BTreeMap, sync::Arc, time::Duration};

/// The base of openraft's own timers.
const RAFT_TIMEOUT_MILLIS: u64 = 60_000;

/// Delay between two candidates in the first election, and the number of attempts of each.
const FIRST_ELECTION_STAGGER: Duration = Duration::from_millis(50);
const MAX_CAMPAIGNS: u32 = 4;

/// How long a member keeps answering its peers before it exits, when it finds that it is not part of the
/// cluster.
const EXIT_DELAY: Duration = Duration::from_secs(1);

/// Starts openraft and waits until its task runs. Until then the metrics that peers read the membership from
/// are empty, and a peer that saw no members would bootstrap a second cluster.
pub(crate) async fn start(
    id: u64,
    config: Arc<openraft::Config>,
    peers: Peers,
    log: Log,
    applier: Applier,
) -> Result<Raft, RaftError<TypeConfig, ConfigError>> {
    let raft = Raft::new(id, config, peers, log, applier).await?;
    raft.is_initialized().await?;
    Ok(raft)
}

/// Builds openraft's configuration. Its timers and its lease cannot follow the cluster's pace, so they are off or long.
/// `consensus/elections.rs` and `consensus/leadership.rs` have the real ones.
pub(crate) fn raft_config(config: &Config) -> Result<Arc<openraft::Config>, Error> {
    let mut raft = openraft::Config {
        cluster_name: format!("{:x}", config.cluster),
        enable_tick: false,
        enable_elect: false,
        heartbeat_interval: RAFT_TIMEOUT_MILLIS / 2,
        election_timeout_min: RAFT_TIMEOUT_MILLIS,
        // The lease must outlast the leader's longest pause between heartbeats, whatever `--heartbeat-interval` is.
        election_timeout_max: 2 * RAFT_TIMEOUT_MILLIS + config.flags.election_timeout,
        // A follower whose disk was set back gets its entries again. `Peers::lacks_committed` guards its vote.
        allow_log_reversion: Some(!mutant!(IgnoresSetBack)),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.flags.snapshot_count),
        // `maintenance/purge.rs` decides.
        max_in_snapshot_log_to_keep: u64::MAX,
        max_payload_entries: 1024,
        backoff: Some("20ms 50ms 100ms ...200ms".into()),
        // A restarted leader would campaign at once, before `join` has checked its directory.
        enable_leader_restore: Some(false),
        ..openraft::Config::default()
    };
    if mutant!(ShortLease) {
        (raft.heartbeat_interval, raft.election_timeout_min, raft.election_timeout_max) = (100, 300, 500);
    }
    raft.validate().map(Arc::new).map_err(|error| Error::Stopped(error.to_string()))
}

/// At the first start, bootstraps the cluster, unless the peers know this member from an earlier start. The
/// member refuses Raft requests until this check has passed. A member restored from a backup is checked too,
/// because it may have been restored twice.
pub(crate) async fn join(
    config: Arc<Config>,
    node: Arc<Node>,
    transport: Arc<Transport>,
    identity: Identity,
) -> Result<(), Error> {
    let stopped = |error: &dyn std::fmt::Display| Error::Stopped(error.to_string());
    let raft = &node.local.raft;
    let initialized = raft.is_initialized().await.map_err(|error| stopped(&error))?;
    let is_listed = || node.local.machine.members().iter().any(|member| member.id == identity.id);
    let restored = initialized && identity.restored && !is_listed();
    if initialized {
        rejoin::check_moved(&config, &transport, &node.local).await?;
    }
    if !initialized || restored {
        match rejoin::bootstrap_state(&config, &transport, restored.then_some(identity.instance)).await {
            BootstrapState::AlreadyStarted => {
                let name = config.flags.name.clone();
                let path = config.flags.data_dir.clone();
                return Err(Error::AlreadyBootstrapped { name, path });
            }
            BootstrapState::NoCluster if !initialized && !config.joins() => {
                if !config.initial.contains_key(&config.id) {
                    // The other members query this one, too, and retry until it answers.
                    tokio::time::sleep(EXIT_DELAY).await;
                    let problem = "was created for another --initial-cluster, which was never bootstrapped";
                    return Err(Error::foreign(&config.flags.data_dir, problem));
                }
                initialize_cluster(&config, raft).await.map_err(|error| stopped(&error))?;
                node.local.join();
                first_election(&config, &node).await;
                return Ok(());
            }
            BootstrapState::NoCluster | BootstrapState::Expected => {}
        }
    }
    node.local.join();
    if node.local.voters() == [identity.id].into() {
        elections::campaign(&node.local).await;
    }
    Ok(())
}

/// Speeds up the first election. Peers refuse candidates until they have joined, and the election timer would
/// retry only later. So the members campaign again, in turn, until one leads.
async fn first_election(config: &Config, node: &Node) {
    let members = u32::try_from(config.initial.len()).unwrap_or(1);
    let before = config.initial.keys().filter(|id| **id < config.id).count();
    let mut pause = FIRST_ELECTION_STAGGER * (members + u32::try_from(before).unwrap_or_default());
    let mut leaders = node.leadership();
    for _ in 0..MAX_CAMPAIGNS {
        tokio::select! {
            _ = node::leader_elected(&mut leaders) => return,
            () = node.local.wait(move |pace| pause + pace.round()) => {}
        }
        if !elections::awaits_result(&node.local) {
            elections::campaign(&node.local).await;
        }
        pause = FIRST_ELECTION_STAGGER * members;
    }
}

async fn initialize_cluster(config: &Config, raft: &Raft) -> Result<(), impl std::fmt::Display> {
    let node = |urls: &[String]| PeerNode { urls: urls.to_vec(), joining: false };
    let members: BTreeMap<u64, PeerNode> =
        config.initial.iter().map(|(id, peer)| (*id, node(&peer.urls))).collect();
    match raft.initialize(members).await {
        // The peers have already elected a leader, which contacted this member first.
        Err(openraft::errors::RaftError::APIError(openraft::errors::InitializeError::NotAllowed(_))) => {
            Ok(())
        }
        formed => formed,
    }
}
