//! The relay's knowledge of the API servers, and the decisions that follow from it. Pure.

use std::fmt;
use std::net::IpAddr;

use serde::Deserialize;

/// The state of an API server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    /// The relay has only just started.
    #[default]
    Unknown,
    /// It takes new connections.
    Ready,
    /// Its next report is overdue. It may be busy, frozen or dead.
    Late,
    /// It is shutting down, and finishes its connections.
    Draining,
    /// It has closed its port to shut down, and may still finish its connections.
    Closing,
    /// Its port is open, but it fails its checks or has not answered for long.
    Unready,
    /// Its port is closed, its host is silent, or it is frozen.
    Down,
}

/// The relay's knowledge of an API server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Server {
    /// Its present state.
    pub health: Health,
    /// How often its connections have been closed.
    pub mark_downs: u64,
    /// The masters that its store member does not hear, if that member leads.
    silent: Option<Vec<IpAddr>>,
}

/// An answer of `/readyz`, or a line that follows it.
#[derive(Debug, Deserialize)]
pub(crate) struct Report {
    pub(crate) status: u16,
    pub(crate) silent: Option<Vec<IpAddr>>,
}

#[derive(Debug)]
pub(crate) enum Event {
    Report(Report),
    Overdue,
    TimedOut,
    /// The port is open, but the request has failed for this reason.
    Failed(String),
    Refused,
    Exited,
    Unreachable,
    Frozen,
    /// See [`is_outdone`].
    Outdone,
}

impl fmt::Display for Event {
    fn fmt(&self, text: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Report(report) => write!(text, "/readyz has the status {}", report.status),
            Self::Overdue => text.write_str("its report is overdue"),
            Self::TimedOut => text.write_str("it has not answered for long"),
            Self::Failed(why) => write!(text, "cannot read /readyz: {why}"),
            Self::Refused => text.write_str("its port is closed"),
            Self::Exited => text.write_str("its process has exited"),
            Self::Unreachable => text.write_str("its host does not answer"),
            Self::Frozen => {
                text.write_str("it does not answer, and the store's leader does not hear it either")
            }
            Self::Outdone => text.write_str("its clients move to other servers"),
        }
    }
}

impl Server {
    /// Whether its master's member leads the store.
    #[must_use]
    pub fn leads_store(&self) -> bool {
        self.silent.is_some()
    }

    pub(crate) fn after(&self, event: &Event) -> Self {
        use Health::{Closing, Down, Draining, Late, Ready, Unknown, Unready};
        let health = match (event, self.health) {
            (Event::Report(Report { status: 200, .. }), _) => Ready,
            (Event::Report(Report { status: 404, .. }), _) | (Event::Failed(_), Draining) => Draining,
            (Event::Refused, Draining | Closing) => Closing,
            (Event::TimedOut, Down) => Down,
            (Event::Report(_) | Event::Failed(_) | Event::TimedOut, _) => Unready,
            (Event::Overdue, Unknown | Ready) => Late,
            (Event::Overdue | Event::Outdone, health) => health,
            (Event::Refused | Event::Exited | Event::Unreachable | Event::Frozen, _) => Down,
        };
        let silent = match event {
            Event::Report(report) => report.silent.clone(),
            Event::Overdue => self.silent.clone(),
            _ => None,
        };
        Self { health, mark_downs: self.mark_downs + u64::from(matches!(event, Event::Outdone)), silent }
    }
}

/// The servers in the best state, without those that have `failed` a connection. Even one that is shutting down or not
/// ready may serve a request, so it is better than none.
pub(crate) fn candidates(servers: &[Server], failed: &[usize]) -> Vec<usize> {
    use Health::{Draining, Late, Ready, Unknown, Unready};
    let with = |health| {
        Vec::from_iter((0..servers.len()).filter(|at| servers[*at].health == health && !failed.contains(at)))
    };
    let states: &[_] = if with(Unknown).is_empty() { &[Ready, Late, Draining, Unready] } else { &[Ready] };
    states.iter().copied().map(with).find(|found| !found.is_empty()).unwrap_or_default()
}

/// Whether a server's clients gain by reconnecting. If no server answers, this host may be the one that is cut off.
pub(crate) fn is_outdone(servers: &[Server], index: usize) -> bool {
    let better: &[_] = match servers[index].health {
        Health::Down => &[Health::Ready, Health::Draining, Health::Unready],
        Health::Unready => &[Health::Ready],
        _ => &[],
    };
    servers.iter().any(|other| better.contains(&other.health))
}

/// Whether a ready master leads the store, and does not hear the member at `address`.
pub(crate) fn is_named_silent(servers: &[Server], address: IpAddr) -> bool {
    let names = |server: &Server| server.silent.as_ref().is_some_and(|silent| silent.contains(&address));
    servers.iter().any(|server| server.health == Health::Ready && names(server))
}
