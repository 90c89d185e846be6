//! Keeps the standbys of this node's volumes up to date, and watches the machines whose standbys it holds. The folders'
//! labels say what to do, so this goes on without a master.
//!
//! ```text
//! run ─► a task for each pod's volumes ─► cycle ─► peer ─► the other kubelet's /standbys
//!                                           └────► progress ─► masters, metrics, and pods that are evicted
//! ```

mod cycle;
mod peer;
pub mod progress;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use futures::future::{BoxFuture, join_all};
use jiff::Timestamp;
use meta::rules::local_volume::Location;
use tokio::{net::TcpStream, time::timeout};
use tokio_util::task::AbortOnDropHandle;
use volume_model::{
    disk::{Folder, Presence, Role},
    replication::Peers,
};

use self::{
    cycle::Sender,
    peer::{Peer, Route},
};
use crate::{
    error::Result,
    folders::{self, CHANGED, inventory, peers, space::Space, transfer::standby::Standby},
};

/// The time from the start of one cycle to that of the next.
const INTERVAL: Duration = Duration::from_secs(5);
/// The time without a cycle after which a volume's machine is probed, and the timeout of that.
const PROBE_DELAY: Duration = Duration::from_secs(7);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const WORK: (&str, Duration) = ("replication", Duration::MAX);

/// Pauses pods, so that the snapshots of their volumes are of one moment.
pub trait Freezer: Send + Sync {
    /// Returns when all processes of the pods with these UIDs have stopped.
    fn pause(&self, uids: BTreeSet<String>) -> BoxFuture<'_, Result<Resume>>;
}

/// Lets paused pods go on, also when it is dropped. The call fails if they have gone on already.
pub type Resume = Box<dyn FnOnce() -> Result<()> + Send>;

/// A folder with a standby.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Member {
    name: String,
    standby: Location,
}

/// The state of the disk.
struct Scan {
    folders: BTreeMap<String, Folder>,
    peers: Peers,
    /// The standbys on this node, each with the host of its volume.
    standbys: Vec<(Arc<Standby>, String)>,
}

/// All that a task depends on. It starts anew when that changes.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Assignment {
    members: Vec<Member>,
    route: Option<Route>,
    authority: String,
}

/// Runs until dropped. `config` has the node's client certificate.
pub async fn run(space: Space, freezer: Arc<dyn Freezer>, config: kube::Config) {
    let mut tasks: BTreeMap<Assignment, AbortOnDropHandle<()>> = BTreeMap::new();
    loop {
        let changed = CHANGED.notified();
        // The inventory reports the error of a disk.
        let Ok(Scan { folders, peers, standbys }) = space.clone().on_folder(String::new(), WORK, scan).await
        else {
            tokio::time::sleep(INTERVAL).await;
            continue;
        };
        let assignments =
            groups(progress::track(&space.root, &folders)).into_iter().map(|members| Assignment {
                route: Route::find(&peers, &members[0].standby.host),
                authority: peers.authority.clone(),
                members,
            });
        let assignments: Vec<Assignment> = assignments.collect();
        tasks.retain(|assignment, task| assignments.contains(assignment) && !task.is_finished());
        for assignment in assignments {
            tasks.entry(assignment).or_insert_with_key(|Assignment { members, .. }| {
                let peer = Peer::new(&config, &peers, &members[0].standby.host);
                let sender =
                    Sender { space: space.clone(), freezer: freezer.clone(), members: members.clone() };
                AbortOnDropHandle::new(tokio::spawn(sender.run(peer)))
            });
        }
        let probes =
            standbys.iter().filter_map(|(standby, host)| Some(probe(standby, Route::find(&peers, host)?)));
        join_all(probes).await;
        // Pods send no notice, so only a node without peers can sleep.
        let is_idle = peers.addresses.is_empty() && tasks.is_empty();
        let _ = timeout(if is_idle { Duration::MAX } else { INTERVAL }, changed).await;
    }
}

fn scan(space: &Space, _: &str) -> Result<Scan> {
    folders::check_disk(&space.root)?;
    let mut folders = inventory::folders(&space.root, &space.pods)?;
    folders.retain(|_, folder| folder.presence == Presence::Present);
    let mut standbys = Vec::new();
    for (name, folder) in &folders {
        if let Some(Role::Standby(of)) = folder.label.as_ref().map(|label| &label.role) {
            standbys.extend(Standby::find(&space.root, name)?.map(|standby| (standby, of.host.clone())));
        }
    }
    Ok(Scan { folders, peers: peers::read(&space.root), standbys })
}

/// Joins the folders that have a pod and the node of their standbys in common. Each comes with its pods' UIDs.
fn groups(mut rest: Vec<(Member, Vec<String>)>) -> Vec<Vec<Member>> {
    let mut groups = Vec::new();
    while let Some((first, users)) = rest.pop() {
        let mut pods = BTreeSet::from_iter(users);
        let mut group = vec![first];
        while let Some(index) = rest.iter().position(|(other, users)| {
            other.standby.host == group[0].standby.host && users.iter().any(|uid| pods.contains(uid))
        }) {
            let (member, users) = rest.remove(index);
            pods.extend(users);
            group.push(member);
        }
        group.sort();
        groups.push(group);
    }
    groups
}

/// Finds out whether a machine without cycles still runs. Its kernel refuses the connection if only its kubelet is down.
async fn probe(standby: &Standby, route: Route) {
    if Timestamp::now().duration_since(standby.answered()).unsigned_abs() < PROBE_DELAY || !route.is_up() {
        return;
    }
    standby.note_answer(match timeout(PROBE_TIMEOUT, TcpStream::connect(route.address)).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => error.kind() == io::ErrorKind::ConnectionRefused,
        Err(_) => false,
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pods_join_the_volumes_whose_standbys_are_on_one_node() {
        let folders =
            [("a", "n2", "1"), ("b", "n2", "3"), ("c", "n2", "1 3"), ("d", "n3", "1"), ("e", "n2", "")];
        let folders = folders.map(|(name, host, pods)| {
            let member =
                Member { name: name.into(), standby: Location { host: host.into(), folder: name.into() } };
            (member, pods.split_whitespace().map(String::from).collect())
        });
        let names = |group: Vec<Member>| group.into_iter().map(|member| member.name).collect::<String>();
        assert_eq!(Vec::from_iter(groups(folders.into()).into_iter().map(names)), ["e", "d", "abc"]);
    }
}
