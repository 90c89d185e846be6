//! A program with its descendants. They are found in `/proc`, because they share the caller's process group.

use std::{process::Child, time::Duration};

use procfs::process::{Process, Stat, all_processes};
use rustix::process::{Pid, Signal, kill_process};

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A child. Its PID, which may also be the ID of its group, cannot be reused until this is dropped.
pub(crate) struct Family(pub(crate) Child);

/// Processes that have got SIGKILL.
pub(crate) struct Killed(Vec<Stat>);

impl Family {
    fn members(&self) -> Vec<Stat> {
        let leader = self.0.id().cast_signed();
        let all = all_processes().into_iter().flatten().filter_map(|one| one.ok()?.stat().ok());
        let (mut members, mut others): (Vec<_>, Vec<_>) =
            all.partition(|one| one.pid == leader || one.pgrp == leader);
        let mut visited = 0;
        while let Some(parent) = members.get(visited).map(|one| one.pid) {
            members.extend(others.extract_if(.., |one| one.ppid == parent));
            visited += 1;
        }
        members
    }

    /// The bytes that all have read and written; `None` if the kernel does not tell.
    pub(crate) fn bytes_moved(&self) -> Option<u64> {
        let counters = self.members().into_iter().filter_map(|one| Process::new(one.pid).ok()?.io().ok());
        // Btrfs' own commands move data without reads and writes, and pipes and sockets without the disk.
        counters.map(|io| io.rchar + io.wchar + io.read_bytes + io.write_bytes).reduce(u64::wrapping_add)
    }

    /// Stops all first, so that none forks meanwhile, or takes the death of another for the end of its input.
    pub(crate) fn kill(&self) -> Killed {
        let send =
            |one: &Stat, signal| Pid::from_raw(one.pid).is_some_and(|pid| kill_process(pid, signal).is_ok());
        let mut stopped: Vec<Stat> = Vec::new();
        loop {
            let mut found = self.members();
            found.retain(|one| stopped.iter().all(|known| known.pid != one.pid) && send(one, Signal::STOP));
            if found.is_empty() {
                break;
            }
            stopped.extend(found);
        }
        stopped.retain(|one| send(one, Signal::KILL));
        // The search finds nothing while this process has no free file descriptor.
        let _ = kill_process(Pid::from_child(&self.0), Signal::KILL);
        Killed(stopped)
    }
}

impl Drop for Family {
    fn drop(&mut self) {
        // Only a setuid program refuses the signal, and may run for ever.
        if self.0.kill().is_ok() {
            let _ = self.0.wait();
        }
    }
}

impl Killed {
    /// Waits until all have exited, which one cannot while it waits for a disk.
    pub(crate) fn wait(self) {
        let runs = |killed: &Stat| {
            let now = Process::new(killed.pid).and_then(|process| process.stat());
            now.is_ok_and(|now| {
                now.starttime == killed.starttime && (now.state != 'Z' || now.num_threads > 1)
            })
        };
        while self.0.iter().any(runs) {
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
    }
}
