//! Faults of load: too many requests, and too little CPU.

use std::process::{Child, Command, Stdio};

use super::Injection;
use crate::runner::testbed::client_runtime;
use crate::workloads::Flood;
use crate::{Error, Result};

const LOOPS_PER_CONNECTION: usize = 50;
const BUSY_PER_CORE: usize = 40;

/// The flood has a thread of its own, so that it does not delay the clients that measure.
pub(super) fn overload(it: &Injection<'_>) -> Result<String> {
    let runtime = client_runtime(&it.testbed.sandbox)?;
    let flood = Flood::start(&it.testbed.script.workloads, runtime.handle(), LOOPS_PER_CONNECTION);
    it.hold();
    flood.stop()
}

/// Starves the cluster of CPU with busy loops. Each loop runs in its own session (`setsid`), because Linux
/// divides CPU time among sessions before it divides it among their processes.
pub(super) fn starve(it: &Injection<'_>) -> Result<String> {
    let count = BUSY_PER_CORE * std::thread::available_parallelism().map_or(1, usize::from);
    let start = |_: usize| {
        let words = ["--pdeathsig", "KILL", "setsid", "sh", "-c", "while :; do :; done"];
        Command::new("setpriv").args(words).stdin(Stdio::null()).spawn().ok()
    };
    let busy: Vec<Child> = (0..count).filter_map(start).collect();
    it.hold();
    let end = |mut child: Child| matches!(child.try_wait(), Ok(None)).then(|| child.kill().map(|()| child));
    let killed: Vec<Child> = busy.into_iter().filter_map(end).flatten().collect();
    match killed.into_iter().filter_map(|mut child| child.wait().ok()).count() {
        0 => Err(Error::NoEffect("no busy process ran".into())),
        ran => Ok(format!("{ran} busy processes ran")),
    }
}
