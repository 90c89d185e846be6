//! The cycles of the volumes that pods use together: compare, take snapshots, send.
//!
//! Invariants:
//! - A cycle's snapshots are of one moment. A pod that uses several of the volumes is paused while they are taken.
//! - No pod waits for the network.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::body::Body;
use futures::future::{join_all, try_join_all};
use jiff::Timestamp;
use tokio::time::{Instant, timeout_at};
use volume_model::replication::{Span, common_moment};

use super::{Freezer, INTERVAL, Member, WORK, peer::Peer, progress};
use crate::{
    Error,
    error::Result,
    folders::{
        self,
        space::Space,
        transfer::{
            self,
            primary::{self, Changes, Difference},
            standby::State,
        },
    },
};

/// The delay after the first of several failures. A new standby gets its label just after its volume.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay after a later failure, as a multiple of the cycle, which may have paused a pod or read the whole volume.
const RETRY_FACTOR: u32 = 10;
const MAX_RETRY_DELAY: Duration = Duration::from_secs(120);

pub(super) struct Sender {
    pub(super) space: Space,
    pub(super) freezer: Arc<dyn Freezer>,
    pub(super) members: Vec<Member>,
}

/// The span that a standby is about to get, with the changes that it lacks for that.
type Update = (Span, Option<Changes>);

impl Sender {
    /// Runs until dropped.
    pub(super) async fn run(self, peer: Result<Peer>) {
        let mut last_error = None;
        let mut has_begun = false;
        loop {
            let begun = Instant::now();
            let outcome = match &peer {
                Ok(peer) => self.cycle(peer, &mut has_begun).await.map_err(|error| error.chain()),
                Err(error) => Err(error.chain()),
            };
            self.publish(begun, &outcome);
            let next = match (&outcome, &last_error) {
                (Ok(_), _) => begun + INTERVAL,
                (Err(error), None) => {
                    tracing::warn!(volume = self.members[0].name, error, "a standby gets no changes");
                    Instant::now() + FIRST_RETRY_DELAY
                }
                (Err(_), Some(_)) if has_begun => {
                    Instant::now() + (begun.elapsed() * RETRY_FACTOR).clamp(INTERVAL, MAX_RETRY_DELAY)
                }
                (Err(_), Some(_)) => begun + INTERVAL,
            };
            last_error = outcome.err();
            let _ = timeout_at(next, progress::requested(&self.space.root, &self.members, begun)).await;
        }
    }

    fn publish(&self, begun: Instant, outcome: &std::result::Result<Vec<Span>, String>) {
        for (index, member) in self.members.iter().enumerate() {
            let own = outcome.clone().map(|spans| spans[index]);
            progress::update(&self.space.root, member, |progress| {
                progress.span = own.clone().ok().or(progress.span);
                progress.error = own.clone().err();
                progress.last = Some((begun, own));
            });
        }
    }

    /// `has_begun` says whether the standbys have answered the last cycle.
    async fn cycle(&self, peer: &Peer, has_begun: &mut bool) -> Result<Vec<Span>> {
        let was_unreachable = !std::mem::take(has_begun);
        let states = try_join_all(self.members.iter().map(|member| peer.begin(member))).await?;
        *has_begun = true;
        for (member, state) in self.members.iter().zip(&states) {
            progress::update(&self.space.root, member, |progress| {
                progress.span = state.spans.last().copied();
                // This cycle may be a first copy, and take hours.
                progress.error.take_if(|_| was_unreachable);
            });
        }
        let spans: Vec<&[Span]> = states.iter().map(|state| &state.spans[..]).collect();
        let keep = common_moment(&spans).filter(|_| spans.len() > 1);
        let updates = self.prepare(&states).await?;
        let sent =
            self.members.iter().zip(updates).map(|(member, update)| self.send(peer, member, update, keep));
        join_all(sent).await.into_iter().collect()
    }

    async fn prepare(&self, states: &[State]) -> Result<Vec<Update>> {
        let mut time = Timestamp::now();
        let compare = |(member, &State { base, .. }): (_, &State)| {
            self.on(member, move |space, name| primary::prepare(space, name, base))
        };
        let differences = try_join_all(self.members.iter().zip(states).map(compare)).await?;
        let mut pause = None;
        if differences.iter().any(|difference| matches!(difference, Difference::Since(_))) {
            pause = Some(self.freezer.pause(self.shared_pods()).await?);
            time = Timestamp::now();
        }
        let is_paused = pause.is_some();
        let take = |(member, difference)| {
            self.on(member, move |space, name| match difference {
                Difference::None(base) if is_paused => {
                    update(space, name, primary::compare(space, name, Some(base))?, time)
                }
                known => update(space, name, known, time),
            })
        };
        let updates = try_join_all(self.members.iter().zip(differences).map(take)).await?;
        pause.into_iter().try_for_each(|resume| resume())?;
        Ok(updates)
    }

    /// The UIDs of the pods that use more than one of the volumes.
    fn shared_pods(&self) -> BTreeSet<String> {
        let mut all = progress::list(&self.space.root);
        let own = self
            .members
            .iter()
            .filter_map(|member| all.remove(&folders::folder(&self.space.root, &member.name)));
        let mut seen = BTreeSet::new();
        own.flat_map(|progress| progress.users).filter(|uid| !seen.insert(uid.clone())).collect()
    }

    async fn send(
        &self,
        peer: &Peer,
        member: &Member,
        (span, changes): Update,
        keep: Option<Timestamp>,
    ) -> Result<Span> {
        let Some(changes) = changes else {
            return peer.complete(member, span, keep, Body::empty(), async { Ok(true) }).await.map(|()| span);
        };
        let changes = self.on(member, |space, _| changes.confirm(space)).await?;
        let (output, body) = transfer::stream().map_err(Error::file("open a socket in", &self.space.root))?;
        let written = self.on(member, move |_, _| Ok(changes.send(output)));
        peer.complete(member, span, keep, body, written).await.map(|()| span)
    }

    async fn on<T: Send + 'static>(
        &self,
        member: &Member,
        work: impl FnOnce(&Space, &str) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        self.space.clone().on_folder(member.name.clone(), WORK, work).await
    }
}

fn update(space: &Space, name: &str, difference: Difference, time: Timestamp) -> Result<Update> {
    Ok(match difference {
        Difference::None(from) => (Span { from, to: time.max(from) }, None),
        Difference::Since(base) => {
            (Span { from: time, to: time }, Some(Changes::take(space, name, base, time)?))
        }
    })
}
