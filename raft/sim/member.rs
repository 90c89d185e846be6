//! One simulated member with its clients: the parts of `run.rs`, on a simulated disk and network.
//!
//! It runs the store's real code, and ends as a process would: on a crash, a disk failure or its removal.

use super::{
    client, service,
    world::{Occupant, PORT, Scenario, World, name, url},
};
use crate::{
    consensus::{local::Local, node::Node, rejoin},
    error::Error,
    flags::{Config, Flags},
    maintenance::{corruption, purge},
    metrics::Metrics,
    network::{self, peers::Peers, transport::Transport},
    run as real,
    services::member::Member,
};
use std::{rc::Rc, sync::Arc, time::Duration};
use tokio::{runtime::Handle, sync::mpsc};
use tokio_util::sync::CancellationToken;

/// How long a client's request may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Builds the configuration from flags. Peers are addressed by their simulated host names.
fn config(world: &World, host: usize, joined: Option<&[usize]>) -> Config {
    let loopback = |host: usize| format!("http://127.0.0.{}:{PORT}", host + 1);
    let all: Vec<usize> = joined.map_or((0..world.initial_members).collect(), Vec::from);
    let all: Vec<String> = all.into_iter().map(|host| format!("{}={}", name(host), loopback(host))).collect();
    let timers = if world.scenario == Scenario::Faults {
        "--heartbeat-interval 50 --election-timeout 500"
    } else {
        ""
    };
    let tuning = format!("--snapshot-count {} {timers}", world.snapshot_count);
    let arguments = format!(
        "--name {} --data-dir {} --initial-advertise-peer-urls {} --initial-cluster {} \
         --initial-cluster-state {} {tuning} --watch-progress-notify-interval 500ms",
        name(host),
        world.data_dir(host).display(),
        loopback(host),
        all.join(","),
        if joined.is_some() { "existing" } else { "new" },
    );
    let mut config = Config::new(Flags::parsed(&arguments).unwrap()).unwrap();
    for peer in config.initial.values_mut() {
        peer.urls = vec![format!("https://{}:{PORT}", peer.name)];
    }
    config.flags.initial_advertise_peer_urls = vec![url(host)];
    config
}

/// Runs the member on `host`, if there is one, until that member ends.
pub(super) async fn run(world: Rc<World>, host: usize) {
    let Occupant::Member { joined } = world.occupants.borrow()[host].clone() else { return };
    world.starts.borrow_mut()[host] += 1;
    world.recorder.borrow_mut().member_started(host);
    let ended = Box::pin(member(&world, host, joined.as_deref())).await;
    world.running.borrow_mut()[host] = None;
    // The directory's path differs between runs and must not affect the trace.
    let outcome = format!("{ended:?}").replace(&world.data_dir(host).display().to_string(), "");
    world.recorder.borrow_mut().tick(&("member ended", host, outcome));
    match ended {
        Ok(()) | Err(Error::Stopped(_)) => {}
        Err(Error::Removed { .. }) => world.free_host(host, "removed-members"),
        Err(Error::NotAdded { .. }) => world.free_host(host, "not-added"),
        // A lagging peer gave this member the ID of the host's previous member. After a restart with an empty
        // disk it gets the right ID.
        Err(Error::AlreadyBootstrapped { .. }) if joined.is_some() => {
            world.replace_disk(host);
            world.count("misled-members");
        }
        Err(error) => world.fail(format!("{} cannot run: {error}", name(host))),
    }
}

async fn member(world: &Rc<World>, host: usize, joined: Option<&[usize]>) -> Result<(), Error> {
    let mut config = config(world, host, joined);
    let transport = Arc::new(Transport::new(None)?);
    let stored_identity = real::resolve_ids(&mut config, &transport).await?;
    let config = Arc::new(config);
    let stored_identity = |config: &Config| stored_identity.map_or_else(|| real::create_identity(config), Ok);
    let opened = real::open(&config, stored_identity, Metrics::default(), mpsc::channel(1).0)?;
    let (log, machine, applier, identity) = opened;
    let vote = log.vote().map_err(|source| Error::Disk { path: config.flags.data_dir.clone(), source })?;
    world.observer.borrow().check_vote(config.id, vote).unwrap_or_else(|problem| world.fail(problem));
    let peers =
        Peers::new(config.cluster, config.id, machine.levels.clone(), transport.clone(), Handle::current());
    let settings = real::raft_config(&config)?;
    let disk_latency = log.disk_latency();
    let raft = real::start(config.id, settings, peers.clone(), log.clone(), applier).await;
    let raft = raft.map_err(|error| Error::Stopped(error.to_string()))?;
    let is_witness = host == 2 && world.seed % 4 == 3 && world.scenario == Scenario::Faults;
    let local = Arc::new(
        Local::new(&identity, raft, machine, &peers, disk_latency, config.pace()).with_witness(is_witness),
    );
    let removed = peers.removed().clone();
    let (node, reads) = Node::new(local.clone(), REQUEST_TIMEOUT);
    let stop = CancellationToken::new();
    let _stopping = stop.clone().drop_guard();
    let listener = platform::net::Listener::bind("0.0.0.0", PORT).await;
    let listener = listener.map_err(|source| Error::Listen { url: url(host), source })?;
    tokio::spawn(network::server::serve(listener, transport.clone(), local, stop.clone(), stop.clone()));
    let running = node.clone().run(reads);
    let server = Member::new(config.clone(), node.clone(), Metrics::default(), stop);
    world.running.borrow_mut()[host] = Some(server.clone());
    let working = async {
        real::join(config.clone(), node.clone(), transport.clone(), identity).await?;
        tokio::select! {
            () = real::publish(&config, &node, identity.instance) => Ok(()),
            () = client::run_all(world, host, &server) => Ok(()),
            () = purge::watch(&config, &node, &log) => Ok(()),
            size = service::watch_log(&config, &log) => {
                world.fail(format!("the log of {} has grown to {size} bytes", name(host)));
                Ok(())
            }
            error = rejoin::detect_removal(&config, &transport, &node.local) => Err(error),
            () = corruption::watch(&node, config.flags.corrupt_check_time) => {
                Err(Error::Differs { path: config.flags.data_dir.clone() })
            }
        }
    };
    tokio::select! {
        why = running => Err(Error::Stopped(why)),
        ended = working => ended,
        () = removed.cancelled() => Err(Error::Removed { path: config.flags.data_dir.clone() }),
    }
}

impl World {
    /// Frees a host whose member has left the cluster, and discards its disk.
    pub(super) fn free_host(&self, host: usize, how: &'static str) {
        self.occupants.borrow_mut()[host] = Occupant::Free;
        self.replace_disk(host);
        self.count(how);
    }
}
