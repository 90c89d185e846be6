//! The last cycle of each folder with a standby, and the requests for an early one.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::LazyLock,
    time::Duration,
};

use futures::future::join_all;
use jiff::Timestamp;
use meta::rules::local_volume::Location;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};
use volume_model::{disk::Folder, replication::Span};

use super::Member;
use crate::{Error, error::Result, folders};

/// The longest time that the end of a pod waits for its standbys.
const DEPARTURE_TIMEOUT: Duration = Duration::from_secs(120);
/// The time for which it waits for one that fails. This outlasts the restart of a kubelet.
const RETRY_PERIOD: Duration = Duration::from_secs(20);

static ALL: LazyLock<watch::Sender<BTreeMap<PathBuf, Progress>>> = LazyLock::new(watch::Sender::default);

/// The state of a folder's standby, as its volume's node knows it.
#[derive(Clone, Default)]
pub struct Progress {
    /// `NAMESPACE/NAME` of the claim.
    pub claim: String,
    standby: Option<Location>,
    /// The UIDs of its pods, or of its last ones.
    pub(super) users: Vec<String>,
    /// The newest data that the standby has confirmed.
    pub(crate) span: Option<Span>,
    pub(crate) error: Option<String>,
    /// The start of the last cycle that has ended, with its result.
    pub(super) last: Option<(Instant, std::result::Result<Span, String>)>,
    requested: Option<Instant>,
}

impl Progress {
    /// The age of the standby's data in seconds; `None` if it is not known to have any.
    pub fn lag(&self) -> Option<f64> {
        self.span.map(|span| Timestamp::now().duration_since(span.to).as_secs_f64())
    }
}

/// Makes the entries those of a node's folders. Returns the folders that have a standby, each with its users.
pub(super) fn track(root: &Path, folders: &BTreeMap<String, Folder>) -> Vec<(Member, Vec<String>)> {
    let mut members = Vec::new();
    ALL.send_modify(|all| {
        let mut known: BTreeMap<_, _> = all.extract_if(.., |path, _| path.starts_with(root)).collect();
        for (name, folder) in folders {
            let Some((label, standby)) =
                folder.label.as_ref().and_then(|label| Some((label, label.standby.clone()?)))
            else {
                continue;
            };
            let path = folders::folder(root, name);
            let mut progress =
                known.remove(&path).filter(|old| old.standby == label.standby).unwrap_or_default();
            progress.standby.clone_from(&label.standby);
            progress.claim = label.claim.clone().unwrap_or_default();
            if !folder.users.is_empty() {
                progress.users.clone_from(&folder.users);
            }
            members.push((Member { name: name.clone(), standby }, progress.users.clone()));
            all.insert(path, progress);
        }
    });
    members
}

/// The entries of a node, by folder.
pub fn list(root: &Path) -> BTreeMap<PathBuf, Progress> {
    let mut own = ALL.borrow().clone();
    own.retain(|path, _| path.starts_with(root));
    own
}

pub(super) fn update(root: &Path, member: &Member, change: impl FnOnce(&mut Progress)) {
    ALL.send_modify(|all| {
        let entry = all.get_mut(&folders::folder(root, &member.name));
        if let Some(progress) = entry.filter(|progress| progress.standby.as_ref() == Some(&member.standby)) {
            change(progress);
        }
    });
}

/// Waits until one of these folders needs a later cycle than the one that has `begun`.
pub(super) async fn requested(root: &Path, members: &[Member], begun: Instant) {
    let folders: Vec<PathBuf> = members.iter().map(|member| folders::folder(root, &member.name)).collect();
    let is_due = |progress: &Progress| progress.requested > Some(begun);
    let _ =
        ALL.subscribe().wait_for(|all| folders.iter().filter_map(|folder| all.get(folder)).any(is_due)).await;
}

/// Sends all writes until now to a folder's standby.
pub(crate) async fn flush(folder: &Path) -> Result<Span> {
    let now = Instant::now();
    ALL.send_modify(|all| {
        all.get_mut(folder).into_iter().for_each(|progress| progress.requested = Some(now))
    });
    let has_ended = |progress: &Progress| progress.last.as_ref().is_some_and(|(begun, _)| *begun >= now);
    let mut changes = ALL.subscribe();
    let all = changes.wait_for(|all| all.get(folder).is_none_or(has_ended)).await;
    match all.ok().and_then(|all| all.get(folder)?.last.clone()) {
        Some((_, outcome)) => outcome.map_err(Error::Volume),
        None => Err(Error::Volume("the volume has no standby".into())),
    }
}

/// Sends the last writes of pods that have ended, because their node may be turned off next. `None` stands for all pods.
pub async fn flush_for(root: &Path, pod: Option<&str>) -> Result<()> {
    let mut own = list(root);
    own.retain(|_, progress| pod.is_none_or(|uid| progress.users.iter().any(|user| user == uid)));
    let begun = Instant::now();
    let insist = |folder: PathBuf| async move {
        loop {
            match flush(&folder).await {
                // The volume has moved meanwhile.
                Err(_) if !ALL.borrow().contains_key(&folder) => return Ok(()),
                Err(_) if begun.elapsed() < RETRY_PERIOD => tokio::time::sleep(Duration::from_secs(1)).await,
                flushed => return flushed.map(drop),
            }
        }
    };
    let flushed = timeout(DEPARTURE_TIMEOUT, join_all(own.into_keys().map(insist))).await;
    flushed.map_err(|_| Error::Volume("the changes are still being sent".into()))?.into_iter().collect()
}
