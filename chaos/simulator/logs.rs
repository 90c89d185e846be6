//! One log for all hosts of a simulation. Each line has the history's time, the host and the thread.

use std::fmt;
use std::fs::File;
use std::path::Path;
use std::sync::Mutex;

use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::{Error, Result};

/// The levels of a host's log, without a line for each lost heartbeat.
pub(super) const DEFAULT_LEVELS: &str = "info,openraft=warn,openraft::core::heartbeat=off,kube_client=off";

pub(super) fn write_to(path: &Path, levels: Targets) -> Result<()> {
    let file = File::create(path).map_err(Error::file("create", path))?;
    let prefix: fn(&mut Writer<'_>) -> fmt::Result = |out| {
        let (host, thread) = simulation::location().unwrap_or_default();
        write!(out, "{:10.4} {host:<7} {thread:<18}", simulation::elapsed().as_secs_f64())
    };
    let lines =
        tracing_subscriber::fmt::layer().with_timer(prefix).with_ansi(false).with_writer(Mutex::new(file));
    tracing_subscriber::registry().with(levels).with(lines).init();
    Ok(())
}
