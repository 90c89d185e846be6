//! Restarts components that exit, as systemd does on a real host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::history::{Recorder, Restart};
use crate::sandbox::{component, power, process};
use crate::{Host, Sandbox, State};

/// `RestartSec` of the hosts' units.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// The name of a host, and the name of a component on it.
type Unit = (String, &'static str);

pub(crate) struct Supervisor {
    sandbox: Arc<Sandbox>,
    recorder: Arc<Recorder>,
    /// The components that a fault keeps down.
    held: Mutex<BTreeSet<Unit>>,
    /// When components were first found to have exited.
    exited: Mutex<BTreeMap<Unit, Instant>>,
}

/// Keeps components from being restarted, and starts them when it is dropped.
pub(crate) struct Down<'a> {
    supervisor: &'a Supervisor,
    units: Vec<(&'a Host, &'static component::Row)>,
}

impl Supervisor {
    pub(super) fn new(sandbox: Arc<Sandbox>, recorder: Arc<Recorder>) -> Self {
        Self { sandbox, recorder, held: Mutex::default(), exited: Mutex::default() }
    }

    pub(crate) fn keep_down<'a>(&'a self, hosts: &'a [Host], components: &[&str]) -> Down<'a> {
        let all = hosts.iter().flat_map(|host| component::of(host).map(move |row| (host, row)));
        let units: Vec<_> = all.filter(|(_, row)| components.contains(&row.name)).collect();
        self.held.lock().extend(units.iter().map(|(host, row)| (host.name.clone(), row.name)));
        Down { supervisor: self, units }
    }

    /// Restarts the components that exited at least [`RESTART_DELAY`] ago.
    pub(super) fn restart_exited(&self) {
        for host in self.sandbox.hosts() {
            for row in component::of(&host) {
                let (unit, held, mut exited) =
                    ((host.name.clone(), row.name), self.held.lock(), self.exited.lock());
                if held.contains(&unit) || power::is_off(&host) || process::state(&host, row) != State::Dead {
                    exited.remove(&unit);
                } else if exited.entry(unit.clone()).or_insert_with(Instant::now).elapsed() >= RESTART_DELAY {
                    exited.remove(&unit);
                    // A start that fails is repeated after the next delay.
                    let _ = process::start(&self.sandbox.layout, &host, row);
                    self.recorder.record(Restart {
                        at: self.recorder.now(),
                        host: unit.0,
                        component: row.name.into(),
                    });
                }
            }
        }
    }
}

impl Drop for Down<'_> {
    fn drop(&mut self) {
        for (host, row) in &self.units {
            if !power::is_off(host) {
                // The supervisor repeats a start that fails.
                let _ = process::start(&self.supervisor.sandbox.layout, host, row);
            }
            self.supervisor.held.lock().remove(&(host.name.clone(), row.name));
        }
    }
}
