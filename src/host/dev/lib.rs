//! `trireme dev`: a cluster that needs neither root nor other programs. Each master is a process of this binary. This
//! process runs the endpoint and the simulated nodes.
//!
//! Invariants:
//! - No master outlives this process, however it ends.
//! - Every port is on loopback and needs TLS. Keys and the control socket are in a folder that only its owner can
//!   enter.

mod child;
mod cluster;
mod control;
mod error;
mod folder;
mod layout;
mod master;
pub mod node;
mod objects;
mod signals;
mod view;

use std::{ffi::OsString, process::ExitCode, time::Duration};

pub use child::follow_parent;
use control::Request;
pub use error::Error;

/// The time after which a start is given up.
const START_TIMEOUT: Duration = Duration::from_secs(180);

/// The arguments of `trireme dev`.
#[derive(clap::Args, Debug)]
#[command(args_conflicts_with_subcommands = true, subcommand_value_name = "ACTION")]
#[command(subcommand_help_heading = "Actions on a running cluster")]
pub struct Flags {
    #[command(subcommand)]
    action: Option<Action>,
    /// Number of masters.
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    masters: u8,
    /// Number of simulated nodes.
    #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(..=250))]
    nodes: u8,
    /// Port of the API endpoint on 127.0.0.1. 0 chooses a free one.
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// Run this command with KUBECONFIG set, then remove the cluster and exit with the command's status.
    #[arg(last = true)]
    command: Vec<OsString>,
}

#[derive(clap::Subcommand, Debug)]
enum Action {
    #[command(flatten)]
    Request(Request),
    /// Become a command that ends with its parent.
    #[command(hide = true)]
    Exec {
        #[arg(long)]
        parent: i32,
        #[arg(long)]
        max_open_files: Option<u64>,
        #[arg(last = true, required = true)]
        command: Vec<OsString>,
    },
}

/// Runs `trireme dev`. Masters get the log level `verbosity`.
///
/// Call it on the main thread, before any other starts: it blocks signals, and its children end with the calling thread.
pub fn run(flags: Flags, verbosity: Option<u8>) -> Result<ExitCode, Error> {
    match &flags.action {
        None => cluster::run(&flags, verbosity),
        Some(Action::Exec { parent, max_open_files, command }) => {
            child::exec(*parent, *max_open_files, command)
        }
        Some(Action::Request(request)) => {
            pki::print(&control::send(request)?)?;
            Ok(ExitCode::SUCCESS)
        }
    }
}
