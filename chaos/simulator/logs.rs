//! One log for all hosts of a simulation. Each line has the history's time, the host and the thread.

use std::fmt;
use std::fs::File;
use std::path::Path;
use std::sync::Mutex;

use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use super::paths;
use crate::{Error, Result};

/// The levels of a host's log, without a line for each lost heartbeat.
pub(super) const DEFAULT_LEVELS: &str = "info,openraft=warn,openraft::core::heartbeat=off,kube_client=off";

/// Counts the rare paths, and writes the log if it has a path.
pub(super) fn start(path: Option<&Path>, levels: Targets) -> Result<()> {
    let file = path.map(|path| File::create(path).map_err(Error::file("create", path))).transpose()?;
    let prefix: fn(&mut Writer<'_>) -> fmt::Result = |out| {
        let (host, thread) = simulation::location().unwrap_or_default();
        write!(out, "{:10.4} {host:<7} {thread:<18}", simulation::elapsed().as_secs_f64())
    };
    let lines = file.map(|file| {
        let layer = tracing_subscriber::fmt::layer().with_timer(prefix).with_ansi(false);
        layer.with_writer(Mutex::new(file)).with_filter(levels)
    });
    let counted =
        Targets::new().with_targets(["raft", "apiserver", "client"].map(|name| (name, Level::INFO)));
    tracing_subscriber::registry().with(paths::Counter.with_filter(counted)).with(lines).init();
    Ok(())
}
