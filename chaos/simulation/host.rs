//! Handles to hosts and their processes, with the faults that they can have.

use std::{
    net::Ipv4Addr,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use rand::RngExt;

use crate::{
    disk::{Crash, Disk},
    scheduler,
    world::{self, HostState, Life, Location, ProcessState, World},
};

/// A machine with an address, a wall clock and a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Host(pub(crate) usize);

/// A process on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Process(pub(crate) usize);

impl Host {
    /// Adds a host. Others reach it by its address or its name.
    pub fn new(name: &str, address: Ipv4Addr) -> Self {
        let state =
            HostState { name: name.into(), address, is_on: true, clock_offset: 0, disk: Disk::default() };
        world::with(|world| {
            world.hosts.push(state);
            Self(world.hosts.len() - 1)
        })
    }

    /// The host of the running task.
    pub fn current() -> Self {
        world::with(|world| world.host_of(world.current_thread().process))
    }

    /// Starts a process, which exits when `main` returns or panics. On a host without power it never runs.
    pub fn spawn(self, name: &str, main: impl Future<Output = ()> + 'static) -> Process {
        let process = world::with(|world| {
            let life = if world.hosts[self.0].is_on { Life::Running } else { Life::Dead };
            world.processes.push(ProcessState { host: self, life, uses_disk: false });
            Process(world.processes.len() - 1)
        });
        let (_, runtime) = scheduler::start_thread(Location { process, name: name.into() });
        let exit = ExitOnDrop(process);
        runtime.spawn(OneThread(Box::pin(async move {
            let _exit = exit;
            main.await;
        })));
        process
    }

    /// Cuts the power. No connection is closed, and the disk loses some of its unsynced writes. Returns how many.
    pub fn power_off(self) -> usize {
        world::with(|world| {
            world.hosts[self.0].is_on = false;
            world.network.forget(self);
            let own = world.processes.iter_mut().filter(|process| process.host == self);
            own.for_each(|process| process.life = Life::Dead);
            let keep = if world.random.random() { 0 } else { world.random.random() };
            world.hosts[self.0].disk.crash(Crash::Power { keep })
        })
    }

    /// Restores the power. No process runs yet.
    pub fn power_on(self) {
        world::with(|world| world.hosts[self.0].is_on = true);
    }

    /// Whether the host has power.
    pub fn is_on(self) -> bool {
        world::with(|world| world.hosts[self.0].is_on)
    }

    /// Sets the wall clock this many seconds ahead of the true time.
    pub fn set_clock_offset(self, seconds: i64) {
        world::with(|world| world.hosts[self.0].clock_offset = seconds);
    }

    /// The disk that holds the host's databases.
    pub fn disk(self) -> Disk {
        world::with(|world| world.hosts[self.0].disk.clone())
    }
}

impl Process {
    /// SIGKILL: the process takes no further step, its connections are closed, and its unsynced writes are lost.
    pub fn kill(self) {
        world::with(|world| world.kill(self));
    }

    /// SIGSTOP or SIGCONT. The kernel still accepts connections and data for a paused process.
    pub fn set_paused(self, is_paused: bool) {
        world::with(|world| {
            if world.life(self) != Life::Dead {
                world.processes[self.0].life = if is_paused { Life::Paused } else { Life::Running };
            }
        });
    }

    /// Whether the process has neither exited nor been killed.
    pub fn is_alive(self) -> bool {
        world::with(|world| world.life(self) != Life::Dead)
    }

    /// Waits until the process is dead.
    pub async fn exited(self) {
        while self.is_alive() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

impl World {
    pub(crate) fn kill(&mut self, process: Process) {
        let state = &mut self.processes[process.0];
        if std::mem::replace(&mut state.life, Life::Dead) != Life::Dead && state.uses_disk {
            self.hosts[state.host.0].disk.crash(Crash::Process);
        }
    }
}

struct ExitOnDrop(Process);

impl Drop for ExitOnDrop {
    fn drop(&mut self) {
        world::try_with(|world| world.processes[self.0.0].life = Life::Dead);
    }
}

/// Lets tokio spawn a future that is not `Send`.
struct OneThread(Pin<Box<dyn Future<Output = ()>>>);

// SAFETY: the future is spawned on a current-thread runtime that only the simulation's thread polls and drops.
#[allow(unsafe_code)]
unsafe impl Send for OneThread {}

impl Future for OneThread {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.0.as_mut().poll(context)
    }
}
