//! Startup checks with the peers: which ID this member has, whether it has run before, and a new ID after
//! data loss. `members.rs` has the leader's side.
//!
//! Invariants:
//! - A member that finds that it lost votes or entries never takes part under its old ID.
//! - Its new ID has never been used, and it starts with no data.
//! - The old data is moved aside only after the cluster has agreed to the replacement.

use crate::{
    consensus::{
        local::Local,
        members::{self, RaftMember},
        rosters::Rosters,
    },
    error::Error,
    flags::Config,
    identity::{self, Identity},
    network::{
        handshake,
        liveness::MAX_ROUND_TRIP,
        messages::{Hello, Listed, Refusal, Replacement, Reply, Roster},
        transport::Transport,
    },
    work::mutant,
};
use std::{collections::BTreeSet, io, path::Path, time::Duration};
use tokio::time::{Instant, sleep};

/// How long the first start waits for all peers before it goes on with those that have answered.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the cluster may take to agree on a replacement.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a member that has had no contact from the leader checks that it is still listed.
const MEMBERSHIP_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between two queries to a peer.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// What the peers know about a starting member.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum BootstrapState {
    /// The cluster is not bootstrapped.
    NoCluster,
    /// The cluster exists and is waiting for this member.
    Expected,
    /// This member has run before, or another member now has its URLs.
    AlreadyStarted,
}

/// The other members' peer URLs in `--initial-cluster`.
pub(crate) fn initial_peer_urls(config: &Config) -> BTreeSet<String> {
    let own = config.own_urls();
    let urls = config.initial.values().flat_map(|peer| &peer.urls);
    urls.filter(|url| !own.contains(url)).cloned().collect()
}

/// The peers that a member without its data can ask.
pub(crate) fn helpers(config: &Config) -> io::Result<BTreeSet<String>> {
    let urls = initial_peer_urls(config);
    if urls.is_empty() {
        return Err(io::Error::other(
            "there are no other members in --initial-cluster: if the cluster has some, add them",
        ));
    }
    Ok(urls)
}

/// The listed member that has one of this member's peer URLs.
fn member_with_own_url<'a>(config: &Config, roster: &'a Roster) -> Option<&'a Listed> {
    let own = config.own_urls();
    roster.members.iter().find(|member| member.urls.iter().any(|url| own.contains(url)))
}

/// The other members' peer URLs in a roster.
pub(crate) fn roster_peer_urls<'a>(config: &Config, roster: &'a Roster) -> impl Iterator<Item = String> + 'a {
    let own = config.own_urls();
    let urls = roster.members.iter().flat_map(|member| member.urls.clone());
    urls.filter(move |url| !own.contains(url))
}

/// Fetches the roster and this member's ID after `member add`. Only the leader's answer counts: a follower
/// may not know the new member yet, or may still list its predecessor.
pub(crate) async fn fetch_member_id(config: &Config, transport: &Transport) -> Result<(Roster, u64), Error> {
    let mut rosters = Rosters::new(transport, initial_peer_urls(config), RETRY_INTERVAL);
    let deadline = Instant::now() + JOIN_TIMEOUT;
    while let Some((_, roster)) = rosters.next(Some(deadline)).await {
        match member_with_own_url(config, &roster).map(|this| this.id) {
            Some(id) if roster.certain || mutant!(TrustsFollower) => return Ok((roster, id)),
            _ => rosters.add(roster_peer_urls(config, &roster)),
        }
    }
    Err(Error::NotAdded { urls: config.own_urls() })
}

/// Checks a member whose peer URLs differ from those in its stored membership. It may have moved, with or
/// without `member update`. Refuses another member's data directory, and a copy of a running member's.
pub(crate) async fn check_moved(config: &Config, transport: &Transport, local: &Local) -> Result<(), Error> {
    let (this, own) = (config.id, config.own_urls().join(","));
    let (mine, known): (Vec<RaftMember>, Vec<RaftMember>) =
        members::raft_members(&local.membership()).into_iter().partition(|member| member.id == this);
    let before: Vec<String> = mine.into_iter().flat_map(|member| member.urls).collect();
    if before.is_empty() || config.own_urls().iter().any(|url| before.contains(url)) {
        return Ok(());
    }
    let foreign = |problem: String| Err(Error::foreign(&config.flags.data_dir, problem));
    let mut others = initial_peer_urls(config);
    if known.is_empty() && !others.is_empty() && !config.joins() {
        return foreign(
            "belongs to a single-member cluster, but --initial-cluster names other members".into(),
        );
    }
    for url in &before {
        let hello = Hello { cluster: config.cluster, from: this, to: this };
        if handshake::greet(transport, url, hello, local.machine.levels.supported, MAX_ROUND_TRIP)
            .await
            .is_some()
        {
            return foreign(format!("is a copy: member {this:x} runs at {url}"));
        }
    }
    others.extend(known.into_iter().flat_map(|member| member.urls));
    match listed_at_own_urls(config, transport, others).await {
        Some(found) if found == (config.cluster, this) => {}
        Some((cluster, id)) => {
            let here = format!("at {own} is member {id:x} of cluster {cluster:x}");
            return foreign(format!(
                "belongs to member {this:x} of cluster {:x}, and {here}",
                config.cluster
            ));
        }
        None => {
            let before = before.join(",");
            tracing::warn!(
                "the other members expect this member at {before}: run etcdctl member update {this:x} --peer-urls={own}"
            );
        }
    }
    Ok(())
}

/// The cluster ID and member ID that the leader lists for this member's URLs.
async fn listed_at_own_urls(
    config: &Config,
    transport: &Transport,
    others: BTreeSet<String>,
) -> Option<(u64, u64)> {
    let mut rosters = Rosters::new(transport, others, RETRY_INTERVAL);
    let deadline = Instant::now() + JOIN_TIMEOUT;
    while let Some((_, roster)) = rosters.next(Some(deadline)).await {
        let found = member_with_own_url(config, &roster).map(|this| (roster.cluster, this.id));
        if roster.certain && (found.is_some() || roster.cluster == config.cluster) {
            return found;
        }
    }
    None
}

/// Detects that this member was removed before it received its first membership, by polling the leader.
/// Returns an error if the leader lists no member, or a different one, at this member's URLs. Once a
/// membership has arrived this never returns: the peer connections then report a removal.
pub(crate) async fn detect_removal(config: &Config, transport: &Transport, local: &Local) -> Error {
    let path = || config.flags.data_dir.clone();
    let is_waiting = || local.membership().nodes().next().is_none();
    let mut rosters = Rosters::new(transport, initial_peer_urls(config), MEMBERSHIP_POLL_INTERVAL);
    sleep(MEMBERSHIP_POLL_INTERVAL).await;
    while is_waiting()
        && let Some((_, roster)) = rosters.next(None).await
    {
        rosters.add(roster_peer_urls(config, &roster));
        match member_with_own_url(config, &roster).map(|this| this.id) {
            _ if !roster.certain || roster.cluster != config.cluster => {}
            None => return Error::Removed { path: path() },
            Some(id) if id != config.id => {
                return Error::AlreadyBootstrapped { name: config.flags.name.clone(), path: path() };
            }
            Some(_) => {}
        }
    }
    drop(rosters);
    std::future::pending().await
}

/// Queries the peers until all have answered, or until [`JOIN_TIMEOUT`] has passed and at least one has. A query that
/// is under way still counts, because the only member with data may be a distant one.
///
/// A restored member passes its `instance`, so that its own record does not count as an earlier run. A member
/// that was not restored counts as known if the peers form a restored cluster that lists its URLs.
pub(crate) async fn bootstrap_state(
    config: &Config,
    transport: &Transport,
    instance: Option<u64>,
) -> BootstrapState {
    let others = initial_peer_urls(config);
    let (mut answered, mut strangers) = (BTreeSet::new(), BTreeSet::new());
    let mut group = false;
    let mut rosters = Rosters::new(transport, others.clone(), RETRY_INTERVAL / 2);
    let deadline = Instant::now() + JOIN_TIMEOUT;
    while answered.len() < others.len() {
        let Some((url, roster)) = rosters.next((!answered.is_empty()).then_some(deadline)).await else {
            break;
        };
        if roster.cluster != config.cluster {
            let same = instance.is_none() && roster.token == config.token;
            if same && member_with_own_url(config, &roster).is_some() {
                return BootstrapState::AlreadyStarted;
            }
            if strangers.insert(url.clone()) {
                tracing::warn!(
                    url,
                    "cluster ID mismatch: check that the peer has the same --initial-cluster and token, and that \
                     the cluster knows this member's current URLs (etcdctl member update)"
                );
            }
            continue;
        }
        group |= !roster.members.is_empty();
        match member_with_own_url(config, &roster) {
            // A lagging peer may still list this member's predecessor.
            Some(this) if this.id != config.id && !roster.certain => {}
            Some(this) if this.id != config.id => return BootstrapState::AlreadyStarted,
            Some(this) if this.instance.is_some_and(|at| Some(at) != instance) => {
                return BootstrapState::AlreadyStarted;
            }
            _ => _ = answered.insert(url),
        }
    }
    if group { BootstrapState::Expected } else { BootstrapState::NoCluster }
}

/// Requests a new ID for a member that lost its data, and creates an empty data directory for that ID.
pub(crate) async fn replace(config: &Config) -> io::Result<()> {
    let transport = Transport::new(config.peer_tls.clone()).map_err(io::Error::other)?;
    let own = config.own_urls();
    let id = config.new_member_id(&own);
    let mut why = io::Error::other("no other member answers");
    let mut rosters = Rosters::new(&transport, helpers(config)?, RETRY_INTERVAL);
    let deadline = Instant::now() + REPLACE_TIMEOUT;
    while let Some((url, roster)) = rosters.next(Some(deadline)).await {
        match request_replacement(config, &transport, &url, roster, id).await {
            Ok(ReplaceOutcome::Done(roster)) => return reset_data_dir(config, &roster, id),
            Ok(ReplaceOutcome::Refused(reason, urls)) => {
                rosters.add(urls);
                why = io::Error::other(reason);
            }
            Err(error) => tracing::debug!(url, %error, "waiting for a member"),
        }
    }
    Err(why)
}

enum ReplaceOutcome {
    /// The member was replaced in this cluster.
    Done(Roster),
    /// The replacement was refused. Holds the reason, and more peer URLs to try.
    Refused(String, Vec<String>),
}

async fn request_replacement(
    config: &Config,
    transport: &Transport,
    url: &str,
    roster: Roster,
    id: u64,
) -> io::Result<ReplaceOutcome> {
    let urls = roster_peer_urls(config, &roster).collect();
    if !config.joins() && roster.token != config.token {
        return Ok(ReplaceOutcome::Refused("the peers belong to another cluster".into(), Vec::new()));
    }
    let Some(this) = member_with_own_url(config, &roster) else {
        return Ok(ReplaceOutcome::Refused(
            "the cluster has no member with this member's peer URLs".into(),
            urls,
        ));
    };
    if this.id == id {
        return Ok(ReplaceOutcome::Done(roster));
    }
    let wanted = Replacement { cluster: roster.cluster, old: this.id, id, urls: this.urls.clone() };
    match handshake::replace(transport, url, wanted).await? {
        Reply::Done => Ok(ReplaceOutcome::Done(roster)),
        Reply::Refused(Refusal::NotLeader) => {
            Ok(ReplaceOutcome::Refused("the cluster has no leader".into(), urls))
        }
        Reply::Refused(Refusal::Failed(reason)) => Ok(ReplaceOutcome::Refused(reason, urls)),
        other => Ok(ReplaceOutcome::Refused(format!("the leader answered {other:?}"), urls)),
    }
}

/// Moves the old data aside and writes the new identity.
fn reset_data_dir(config: &Config, roster: &Roster, id: u64) -> io::Result<()> {
    let folder = identity::folder(&config.flags.data_dir);
    let aside = identity::quarantine(&folder)?;
    identity::write(&folder, &Identity::new(roster.cluster, id, roster.token))?;
    let aside = aside.as_deref().map(Path::display).map(tracing::field::display);
    tracing::warn!(
        member = format!("{id:x}"),
        aside,
        "this member rejoins under a new ID, without its old data"
    );
    Ok(())
}
