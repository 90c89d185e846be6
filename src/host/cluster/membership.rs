//! A master's membership in the store: its removal, and how it learns of one.
//!
//! Invariants:
//! - Only a member with a majority is believed.
//! - A master that was removed stays stopped while no such member answers. Otherwise the masters that a recovery
//!   has given up could form a second majority.

use std::{net::IpAddr, time::Duration};

use etcd::pb;
use futures::future::{join_all, select_ok};
use host_base::{Error, Result, os::address};
use host_config::{components::Master, paths::REMOVED_FILE, setup::Setup};
use machine::records::{Record, leaving::Departure};
use tokio::time::timeout;

use crate::store_members::{self, StoreClient};

/// Timeout for asking whether a member runs.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

async fn list(setup: &Setup, at: IpAddr) -> Result<(StoreClient, Vec<pb::Member>)> {
    let mut client = StoreClient::connect(&setup.host.paths.pki(), at).await?;
    let members = client.members().await?;
    Ok((client, members))
}

/// The first member that answers with a majority, and its list of members. All masters are asked at once.
pub async fn majority(setup: &Setup) -> Result<(StoreClient, Vec<pb::Member>)> {
    majority_with(setup, setup.other_masters()).await
}

/// As [`majority`], but asks only this master and `others`.
async fn majority_with(setup: &Setup, others: Vec<IpAddr>) -> Result<(StoreClient, Vec<pb::Member>)> {
    let asked = [setup.host.address].into_iter().chain(others);
    Ok(select_ok(asked.map(|at| Box::pin(list(setup, at)))).await?.0)
}

/// Removes another master's member. That one is not asked: it may be stolen, or be disconnected before it replies.
pub async fn remove(setup: &Setup, address: IpAddr) -> Result<()> {
    let mut others = setup.other_masters();
    others.retain(|other| *other != address);
    let (mut client, _) = majority_with(setup, others).await?;
    client.remove(address).await.map(drop)
}

/// The status of the member at an address, with or without a majority; `None` if it does not answer.
pub async fn status(setup: &Setup, at: IpAddr) -> Option<pb::StatusResponse> {
    let pki = setup.host.paths.pki();
    timeout(PROBE_TIMEOUT, async { StoreClient::connect(&pki, at).await?.status().await }).await.ok()?.ok()
}

/// This master's member. A member that has its address and another name is a successor.
pub fn own_member<'a>(setup: &Setup, members: &'a [pb::Member]) -> Option<&'a pb::Member> {
    let found = store_members::find(members, setup.host.address);
    found.filter(|member| member.name.is_empty() || member.name == setup.host.name)
}

/// Removes this master's member from the store, unless it is the last.
pub async fn leave(setup: &Setup) -> Result<Departure> {
    let (mut client, members) = majority(setup).await?;
    if own_member(setup, &members).is_none() {
        return Ok(Departure::RemovedEarlier);
    }
    let removed = match client.remove(setup.host.address).await {
        // The leader may disconnect the removed member before that member replies.
        Err(error) => {
            let pki = setup.host.paths.pki();
            let other = StoreClient::connect_any(&pki, &setup.other_masters()).await;
            other.map_err(|_| error)?.remove(setup.host.address).await
        }
        removed => removed,
    };
    Ok(if removed? { Departure::Removed } else { Departure::Last })
}

/// Fails if the members that answer and are not `lagging` would be no majority without this master.
pub async fn check_majority_remains(setup: &Setup, members: &[pb::Member], lagging: &[String]) -> Result<()> {
    let voters: Vec<pb::Member> = members.iter().filter(|member| !member.is_learner).cloned().collect();
    let mut others = store_members::to_masters(&voters);
    others.retain(|other| other.address != setup.host.address);
    let answers = join_all(others.iter().map(|other| status(setup, other.address))).await;
    let fault = |(other, answer): (&Master, Option<_>)| match answer {
        None => Some(format!("{} does not answer", other.name)),
        Some(_) => lagging.contains(&other.name).then(|| format!("{} lags", other.name)),
    };
    let faults: Vec<String> = others.iter().zip(answers).filter_map(fault).collect();
    if faults.is_empty() || faults.len() * 2 < others.len() {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "without this master the store would have no majority, because {}. Nothing was changed: repair \
         that master, or run trireme remove for it if it is lost",
        faults.join(", and ")
    )))
}

/// Whether the cluster has gone on without this master. Asks the other masters for at most `limit`.
pub async fn was_removed(setup: &Setup, limit: Duration) -> bool {
    let ask = async |at: IpAddr| {
        let (_, members) = timeout(limit, list(setup, at)).await.ok()?.ok()?;
        Some(is_listed(setup, &members).await)
    };
    let answers: Vec<bool> =
        join_all(setup.other_masters().into_iter().map(ask)).await.into_iter().flatten().collect();
    // The verdict also holds if a full disk prevents the record.
    if answers.contains(&false) {
        let _ = Record::public(REMOVED_FILE).write_text(&setup.cluster.token);
        return true;
    }
    if !answers.is_empty() {
        let _ = forget_removal();
    }
    is_known_removed(setup)
}

/// [`was_removed`] without a query.
pub fn is_known_removed(setup: &Setup) -> bool {
    Record::public(REMOVED_FILE).has_text(&setup.cluster.token)
}

pub fn forget_removal() -> Result<()> {
    Record::public(REMOVED_FILE).remove()
}

/// Whether the list has this master. During `trireme move`, its member has another address, at which no other
/// machine answers.
async fn is_listed(setup: &Setup, members: &[pb::Member]) -> bool {
    if own_member(setup, members).is_some() {
        return true;
    }
    match members.iter().find(|member| member.name == setup.host.name).and_then(store_members::address) {
        Some(at) => address::is_local(at) || status(setup, at).await.is_none(),
        None => false,
    }
}

/// The statement that [`was_removed`] holds.
pub const REMOVED_MESSAGE: &str =
    "this master was removed from the store, or the cluster was recovered or restored without it";
/// The advice that follows [`REMOVED_MESSAGE`].
pub const REMOVED_REMEDY: &str = "run trireme reset here, which sets its data aside, and join it again";

#[cfg(test)]
mod tests {
    use host_config::components::{Role, url};

    use super::*;

    #[test]
    fn a_successor_at_the_same_address_is_not_this_master() {
        let setup = Setup::example(Role::Master);
        let is_own = |name: &str, last: u8| {
            let peer_ur_ls = vec![url([10, 0, 0, last].into(), 2380)];
            own_member(&setup, &[pb::Member { name: name.into(), peer_ur_ls, ..Default::default() }])
                .is_some()
        };
        assert!(is_own("m1", 1) && is_own("", 1), "a member that has never started has no name");
        assert!(!is_own("m2", 1) && !is_own("m1", 2));
    }
}
