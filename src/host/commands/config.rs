//! `trireme config`: validates, shows and applies a host's configuration.

mod apply;
mod check;
mod show;

use std::path::PathBuf;

use host_base::{OutputFlags, Result, Steps};
use host_config::schema;
use tokio::runtime::Handle;

pub use self::apply::ApplyFlags;

/// `trireme config …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum ConfigCommand {
    /// Validate /etc/trireme/config.yaml, and print each error with its line number. Changes nothing.
    Check {
        /// File to validate instead of /etc/trireme/config.yaml.
        file: Option<PathBuf>,
    },
    /// Print the JSON Schema of config.yaml, for editors.
    Schema {
        /// Print that of the file for `trireme apply` instead.
        #[arg(long)]
        cluster: bool,
    },
    /// Show the effective value of each option on this host, and where it comes from.
    Show(OutputFlags),
    /// Validate the configuration and restart this host's components with it. On a master, the cluster
    /// options that were edited in the file are also applied to the cluster, and the other hosts follow. Pods keep
    /// running.
    Apply(ApplyFlags),
    /// Restart this host's components with the cluster's settings. The agent runs this in the host's turn.
    #[command(hide = true)]
    Follow,
}

pub(crate) fn config(command: &ConfigCommand, steps: &Steps, handle: &Handle) -> Result<String> {
    match command {
        ConfigCommand::Check { file } => check::check_files(file.as_deref()),
        ConfigCommand::Schema { cluster: true } => Ok(format!("{:#}\n", ::cluster_file::schema())),
        ConfigCommand::Schema { cluster: false } => Ok(format!("{:#}\n", schema::of_options(|_| true))),
        ConfigCommand::Show(flags) => show::show(flags.output, handle),
        ConfigCommand::Apply(flags) => apply::apply(flags, steps, handle),
        ConfigCommand::Follow => apply::follow(steps, handle),
    }
}
