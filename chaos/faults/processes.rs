//! Faults of processes and whole hosts: signals, power and clocks.

use std::collections::BTreeSet;

use nix::sys::signal::{Signal, kill as send};
use nix::unistd::Pid;
use rand::seq::IndexedRandom;
use sandbox::{Host, State, clock, component, on_each, power, process};

use super::{Injection, Undo};
use crate::plan::CLOCK_JUMPS;
use crate::{Error, Result};

pub(super) fn kill(it: &Injection<'_>, components: &[&'static str]) -> Result<String> {
    let _down = it.testbed.supervisor.keep_down(it.victims, components);
    let killed = signal(it, components, Signal::SIGKILL)?;
    on_each(it.victims, |host| {
        components.iter().try_for_each(|name| process::wait_for_exit(host, component::find(host, name)?, 5))
    })?;
    it.hold();
    Ok(format!("{killed} exited"))
}

pub(super) fn stop(it: &Injection<'_>, components: &[&'static str]) -> Result<String> {
    let _down = it.testbed.supervisor.keep_down(it.victims, components);
    on_each(it.victims, |host| shut_down(it, host, components))?;
    it.hold();
    Ok(format!("{} exited", components.join(", ")))
}

/// Stops the processes of `components` in reverse order of their start, and kills one that takes too long, as
/// systemd does.
pub(super) fn shut_down(it: &Injection<'_>, host: &Host, components: &[&str]) -> Result<()> {
    let (sandbox, processes) = (&it.testbed.sandbox, component::processes(host, components));
    processes.iter().rev().try_for_each(|process| match sandbox.stop(&host.name, process.name) {
        Err(Error::Timeout { .. }) => sandbox.kill(&host.name, process.name),
        Err(Error::NotRunning { .. }) if processes.len() > 1 => Ok(()),
        other => other,
    })
}

pub(super) fn pause(it: &Injection<'_>, components: &[&str]) -> Result<String> {
    let _resume = Undo(|| signal(it, components, Signal::SIGCONT).map(drop));
    components.iter().try_for_each(|name| it.testbed.sandbox.pause(&it.victim().name, name))?;
    it.hold();
    Ok(format!("the kernel reported {} as stopped", components.join(", ")))
}

/// Sends `signal` once to each process that runs one of `components` on a victim host, and returns a description of
/// the signalled processes. Fails if none is running.
fn signal(it: &Injection<'_>, components: &[&str], signal: Signal) -> Result<String> {
    let states = it
        .victims
        .iter()
        .flat_map(|host| components.iter().map(|name| it.testbed.sandbox.state(&host.name, name)));
    let pids: BTreeSet<i32> =
        states.collect::<Result<Vec<_>>>()?.into_iter().filter_map(State::pid).collect();
    match pids.iter().filter(|pid| send(Pid::from_raw(**pid), signal).is_ok()).count() {
        0 => Err(Error::NoEffect(format!("{} was not running", components.join(", ")))),
        1 => Ok("1 process".into()),
        count => Ok(format!("{count} processes")),
    }
}

pub(super) fn pause_host(it: &Injection<'_>) -> Result<String> {
    let host = it.victim();
    let all = |signal: Signal| -> BTreeSet<i32> {
        process::on_host(host).into_iter().filter(|pid| send(Pid::from_raw(*pid), signal).is_ok()).collect()
    };
    let _resume = Undo(|| {
        all(Signal::SIGCONT);
        Ok(())
    });
    all(Signal::SIGSTOP);
    // The second pass stops processes that were started during the first.
    let stopped = all(Signal::SIGSTOP);
    it.hold();
    match it.testbed.sandbox.state(&host.name, "proxy")? {
        State::Paused(_) => Ok(format!("{} processes were stopped", stopped.len())),
        state => Err(Error::NoEffect(format!("kube-proxy on {} is {state:?}", host.name))),
    }
}

pub(super) fn power_off(it: &Injection<'_>) -> Result<String> {
    let layout = &it.testbed.sandbox.layout;
    let _down = it.testbed.supervisor.keep_down(it.victims, &component::names().collect::<Vec<_>>());
    let off = power::poweroff(layout, it.victims);
    it.hold();
    on_each(it.victims, |host| power::poweron(layout, host)).and(off)?;
    Ok(if it.victim().has_disk {
        "no process was left, and the store's disk was shut down without a sync".into()
    } else {
        "no process was left".into()
    })
}

pub(super) fn jump_clock(it: &mut Injection<'_>) -> Result<String> {
    let host = it.victim();
    let running = component::of(host)
        .filter_map(|component| Some((component.name, process::state(host, component).pid()?)));
    let shifted: Vec<&str> =
        running.filter(|(_, pid)| clock::is_used_by(host, *pid)).map(|(name, _)| name).collect();
    // Upstream's masters read the kernel's clock directly.
    if shifted.iter().all(|name| *name == "proxy") {
        return Err(Error::NoEffect(format!(
            "the clock of the components on {} cannot be shifted",
            host.name
        )));
    }
    let offset = *CLOCK_JUMPS.choose(&mut it.random).expect("there are jumps");
    let _back = Undo(|| clock::set_offset(host, 0));
    clock::set_offset(host, offset)?;
    it.hold();
    Ok(format!("{offset:+} s for {}", shifted.join(", ")))
}
