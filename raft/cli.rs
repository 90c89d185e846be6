//! `trireme store`: runs a member, or a tool for snapshots and archives.

use crate::{
    backup::{self, Tool},
    error::Error,
    flags::Flags,
    in_process::InProcess,
    run,
};
use std::io::Write;
use tokio_util::sync::CancellationToken;

/// The store's whole command line.
#[derive(clap::Args, Clone, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Cli {
    /// A tool to run instead of a member.
    #[command(subcommand)]
    pub tool: Option<Tool>,
    /// The member's flags.
    #[command(flatten)]
    pub flags: Flags,
}

/// Runs a member until `stop` is cancelled, or runs a tool and prints its result. For `in_process`, see
/// [`run`].
///
/// [`run`]: crate::run
pub async fn store(cli: Cli, in_process: InProcess, stop: CancellationToken) -> Result<(), Error> {
    let Some(tool) = cli.tool else { return run::run(cli.flags, in_process, stop).await };
    let text = backup::perform(tool, stop).await?;
    // The tool has succeeded even if stdout is closed.
    let _ = writeln!(std::io::stdout().lock(), "{text}");
    Ok(())
}
