//! Restarts components that exit, as systemd does on a real host.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use sandbox::{Host, Sandbox, State, component, power, process};

use crate::history::{Recorder, Restart};
use crate::script::RESTART_DELAY;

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
pub(crate) struct RestartHold<'a> {
    supervisor: &'a Supervisor,
    units: Vec<(&'a Host, &'static component::Component)>,
}

impl Supervisor {
    pub(super) fn new(sandbox: Arc<Sandbox>, recorder: Arc<Recorder>) -> Self {
        Self { sandbox, recorder, held: Mutex::default(), exited: Mutex::default() }
    }

    /// Keeps the processes that run `components` on `hosts` from being restarted.
    pub(crate) fn keep_down<'a>(&'a self, hosts: &'a [Host], components: &[&str]) -> RestartHold<'a> {
        let of_host =
            |host| component::processes(host, components).into_iter().map(move |process| (host, process));
        let units: Vec<_> = hosts.iter().flat_map(of_host).collect();
        self.held.lock().extend(units.iter().map(|(host, component)| (host.name.clone(), component.name)));
        RestartHold { supervisor: self, units }
    }

    /// Restarts the components that exited at least [`RESTART_DELAY`] ago.
    pub(super) fn restart_exited(&self) {
        for host in self.sandbox.hosts() {
            for component in component::of(&host) {
                let (unit, held, mut exited) =
                    ((host.name.clone(), component.name), self.held.lock(), self.exited.lock());
                if held.contains(&unit)
                    || power::is_off(&host)
                    || process::state(&host, component) != State::Dead
                {
                    exited.remove(&unit);
                } else if exited.entry(unit.clone()).or_insert_with(Instant::now).elapsed() >= RESTART_DELAY {
                    exited.remove(&unit);
                    // A start that fails is repeated after the next delay.
                    let _ = process::start(&self.sandbox.layout, &host, component);
                    self.recorder.record(Restart {
                        at: self.recorder.now(),
                        host: unit.0,
                        component: component.name.into(),
                    });
                }
            }
        }
    }
}

impl Drop for RestartHold<'_> {
    fn drop(&mut self) {
        for (host, component) in &self.units {
            if !power::is_off(host) {
                // The supervisor repeats a start that fails.
                let _ = process::start(&self.supervisor.sandbox.layout, host, component);
            }
            self.supervisor.held.lock().remove(&(host.name.clone(), component.name));
        }
    }
}
