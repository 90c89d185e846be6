//! Host management: which components run on a host with which flags, and the operator's commands such as
//! `init` and `join`.
//!
//! Invariants:
//! - A command runs its checks, and gives the reason for a refusal, before it changes anything.
//! - systemd, containerd and the components keep a host running; no command has to stay running.

mod agent;
mod backup;
mod certs;
mod change;
mod clean;
mod config;
mod defaults;
mod history;
mod hold;
mod image;
mod init;
mod join;
mod join_master;
mod kubeadm;
mod kubeconfig;
mod launch;
mod leave;
mod node;
mod reboot;
mod recover;
mod relocate;
mod remove;
mod reset;
mod restart;
mod restore;
mod rolling;
mod rotate_ca;
mod rotate_keys;
mod run;
mod setup;
mod status;
mod takeover;
mod token;
mod undo;
mod upgrade;
mod volume;

use std::{path::PathBuf, sync::Arc};

use clap::Subcommand;
use host_base::{DryRun, Output, OutputFlags, Result, Steps, error, interrupt, steps};
use host_config::paths::{ADMIN_CONF, HISTORY_SEEN_FILE};
use machine::records::journal;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

pub use agent::agent;
pub use backup::BackupFlags;
pub use change::ChangeFlags;
pub use config::{ApplyFlags, ConfigCommand};
pub use history::{Format, HistoryFlags};
use hold::exclusively;
pub use image::ImageCommand;
pub use init::InitFlags;
pub use join::JoinFlags;
pub use kubeconfig::KubeconfigFlags;
pub use leave::LeaveFlags;
pub use node::NodeCommand;
pub use reboot::RebootFlags;
pub use recover::RecoverFlags;
pub use relocate::MoveFlags;
pub use reset::ResetFlags;
pub use restore::RestoreFlags;
pub use rolling::Ssh;
pub use rotate_ca::RotateFlags;
pub use rotate_keys::RotateKeysFlags;
pub use run::RunFlags;
pub use setup::SetupFlags;
pub use status::register_metrics;
pub use takeover::TakeoverFlags;
pub use token::TokenCommand;
pub use undo::UndoFlags;
pub use upgrade::UpgradeFlags;
pub use volume::{
    ClaimFlags, ClaimName, VolumeAdoptFlags, VolumeCommand, VolumeFailoverFlags, VolumeMoveFlags,
    VolumeRestoreFlags,
};

/// Makes the API clients of this process refuse an older history of the cluster than this host has seen. Call it before
/// the components start.
pub fn remember_history() {
    client::remember_history(HISTORY_SEEN_FILE.as_ref());
}

/// The operator's commands.
#[derive(Subcommand, Clone, Debug)]
pub enum Command {
    /// Create a cluster with this host as its first master.
    Init(Box<InitFlags>),
    /// Add this host to a cluster as a worker or, with --master, as another master.
    Join(Box<JoinFlags>),
    /// Create or join the cluster that /etc/trireme/config.yaml names, without questions, or apply that file if it has
    /// changed. Hosts may run this in any order, and repeatedly.
    Setup(SetupFlags),
    /// Install, join, change, upgrade and remove hosts over SSH, until the cluster is as a file says.
    Apply(cluster_file::Flags),
    /// Replace the control plane of a cluster that kubeadm set up, with this host as the first master. Objects,
    /// credentials, kubelets and pods go on.
    Takeover(Box<TakeoverFlags>),
    /// Drain this host and remove it from the cluster.
    Leave(LeaveFlags),
    /// Change this host's IP address in the cluster.
    Move(MoveFlags),
    /// Remove this host from the cluster without draining it, and delete its cluster data.
    Reset(ResetFlags),
    /// Remove a lost or stolen host from the cluster, and revoke its credentials. Run this on a master.
    Remove {
        /// Name of the host, as shown by `trireme status`.
        host: String,
        /// Remove the host even if it still answers, or if its Node is deleted already. Its pods are not drained.
        #[arg(long)]
        force: bool,
        /// Whether to print the plan only.
        #[command(flatten)]
        plan: DryRun,
    },
    /// Validate, show or apply this host's configuration.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Add IPv6, or change the tunnel of pods or the API's endpoint, one host at a time while the cluster runs.
    Change(ChangeFlags),
    /// Turn a master that has no kubelet into a Node.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Show the cluster's hosts and the current leaders.
    Status(OutputFlags),
    /// List the cluster's problems and how to fix them. Exits with 1 if there are any.
    Doctor {
        /// Output options.
        #[command(flatten)]
        flags: OutputFlags,
        /// Write a support bundle instead: a .tar.gz file with this host's logs and the cluster's state, with
        /// secrets removed.
        #[arg(long, value_name = "FILE", conflicts_with = "output")]
        bundle: Option<PathBuf>,
        /// Print the values of the metrics instead.
        #[arg(long, hide = true)]
        samples: bool,
    },
    /// Import container images on a node that has no registry access.
    #[command(subcommand)]
    Image(ImageCommand),
    /// Upgrade or downgrade all hosts: masters one at a time, then workers in batches.
    Upgrade(UpgradeFlags),
    /// Drain and reboot hosts, one at a time, with this master last.
    Reboot(RebootFlags),
    /// Back up the cluster, including its CA keys and Secrets.
    Backup(BackupFlags),
    /// Restore a cluster from a backup, with this host as its first master.
    Restore(Box<RestoreFlags>),
    /// Revert deletions and changes in a namespace since a given time, while the cluster runs.
    Undo(UndoFlags),
    /// Show how an object has changed, or print objects as they were at a time.
    History(HistoryFlags),
    /// List, back up, restore and move local volumes, and turn on their snapshots.
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// Recover from the permanent loss of a majority of the masters, by making this host the only master.
    Recover(RecoverFlags),
    /// Show when this host's certificates expire, renew them, or rotate the CAs and the keys.
    Certs {
        /// Without a subcommand, the certificates are listed.
        #[command(subcommand)]
        what: Option<CertsCommand>,
        /// Output format.
        #[arg(short, long, value_enum, default_value = "table")]
        output: Output,
    },
    /// Create a kubeconfig for a user, or list and revoke kubeconfigs.
    Kubeconfig(KubeconfigFlags),
    /// Manage the bootstrap tokens with which hosts join.
    Token {
        /// The subcommand.
        #[command(subcommand)]
        what: TokenCommand,
        /// Path to an administrator's kubeconfig.
        #[arg(long, global = true, env = "KUBECONFIG", default_value = ADMIN_CONF)]
        kubeconfig: PathBuf,
    },
    /// Run this host's components as configured by `trireme init` or `trireme join`. The systemd units use
    /// this command.
    Run(RunFlags),
}

/// The time at which this host's disks are synced for a command.
#[derive(Clone, Copy, Eq, PartialEq)]
enum DiskSync {
    Never,
    BeforeResult,
    /// The command syncs by itself before it removes the record by which a second run would finish it. Only that
    /// removal is left to sync.
    AfterResult,
}

impl Command {
    fn disk_sync(&self) -> DiskSync {
        match self {
            Self::Init(_)
            | Self::Join(_)
            | Self::Setup(_)
            | Self::Takeover(_)
            | Self::Restore(_)
            | Self::Recover(_)
            | Self::Leave(_)
            | Self::Reset(_) => DiskSync::AfterResult,
            Self::Move(_)
            | Self::Change(_)
            | Self::Node(_)
            | Self::Image(_)
            | Self::Upgrade(_)
            | Self::Config(ConfigCommand::Apply(_) | ConfigCommand::Follow)
            | Self::Certs { what: Some(_), .. } => DiskSync::BeforeResult,
            Self::Config(_)
            | Self::Certs { .. }
            | Self::Remove { .. }
            | Self::Apply(_)
            | Self::Reboot(_)
            | Self::Status(_)
            | Self::Doctor { .. }
            | Self::Backup(_)
            | Self::Undo(_)
            | Self::History(_)
            | Self::Volume(_)
            | Self::Kubeconfig(_)
            | Self::Token { .. }
            | Self::Run(_) => DiskSync::Never,
        }
    }
}

/// `trireme certs …`
#[derive(Subcommand, Clone, Debug)]
pub enum CertsCommand {
    /// Renew all certificates of this master without a restart. They are also renewed automatically 90 days
    /// before they expire.
    Renew(DryRun),
    /// Replace the cluster's certificate authorities (CAs), one host at a time over SSH, while the cluster
    /// runs. The old CAs stay trusted until you run this command a second time with --finish.
    RotateCa(RotateFlags),
    /// Install the certificate authorities that `rotate-ca` sends.
    #[command(hide = true)]
    Take,
    /// Replace the key that encrypts Secrets and the key that signs service account tokens, one master at a time over
    /// SSH, while the cluster runs. Old tokens stay valid until you run this command a second time with --finish.
    RotateKeys(RotateKeysFlags),
    /// Install the keys that `rotate-keys` sends.
    #[command(hide = true)]
    TakeKeys,
}

/// Runs a command. `stop` interrupts it; it can then be run again. `admission_plugins` are those of the API
/// server, against which a takeover checks the old cluster's flags.
///
/// # Errors
/// If the command fails. The message says what is wrong and what to do.
pub async fn run(
    command: Command,
    admission_plugins: Vec<&'static str>,
    stop: CancellationToken,
) -> Result<()> {
    let sync = command.disk_sync();
    let _running = (sync != DiskSync::Never).then(journal::begin_command);
    let work = move |steps, handle: &Handle| {
        let done = perform(command, &admission_plugins, steps, handle);
        // The steps before a failure were reported as done too.
        let synced = if sync == DiskSync::BeforeResult { machine::durable::sync() } else { Ok(()) };
        done.and_then(|text| synced.map(|()| text))
    };
    let done = interrupt::run(Steps::printed(), &stop, work, interrupt::stop_children).await;
    let printed = done.and_then(|text| steps::print(&text));
    if sync == DiskSync::AfterResult && !stop.is_cancelled() {
        error::warn(machine::durable::sync());
    }
    printed
}

fn perform(
    command: Command,
    admission_plugins: &[&str],
    steps: Arc<Steps>,
    handle: &Handle,
) -> Result<String> {
    match command {
        Command::Init(flags) => init::init(&flags, &steps, handle),
        Command::Join(flags) => join::join(&flags, &steps, handle),
        Command::Setup(flags) => setup::setup(&flags, &steps, handle),
        Command::Apply(flags) => cluster_file::apply(&flags, &steps),
        Command::Reboot(flags) => {
            exclusively(flags.plan, &steps, handle, || reboot::reboot(&flags, &steps, handle))
        }
        Command::Takeover(flags) => takeover::takeover(&flags, admission_plugins, &steps, handle),
        Command::Reset(flags) => reset::reset(&flags, &steps, handle),
        Command::Leave(flags) => leave::leave(&flags, &steps, handle),
        Command::Move(flags) => relocate::relocate(&flags, &steps, handle),
        Command::Remove { host, force, plan } => remove::remove(&host, force, plan, &steps, handle),
        Command::Status(flags) => status::status(&flags),
        Command::Doctor { bundle: Some(file), .. } => status::bundle(&file, &steps, handle),
        Command::Doctor { samples: true, .. } => status::samples(),
        Command::Doctor { flags, .. } => status::doctor(&flags),
        Command::Image(command) => image::image(&command, &steps),
        Command::Upgrade(flags) => upgrade::upgrade(&flags, &steps, handle),
        Command::Backup(flags) => backup::backup(&flags, &steps, handle),
        Command::Restore(flags) => restore::restore(&flags, &steps, handle),
        Command::Undo(flags) => undo::undo(&flags, &steps, handle),
        Command::History(flags) => history::history(&flags, handle),
        Command::Volume(command) => volume::volume(&command, &steps, handle),
        Command::Recover(flags) => recover::recover(&flags, &steps, handle),
        Command::Certs { what: Some(CertsCommand::Renew(plan)), .. } => certs::renew_all(plan, &steps),
        Command::Certs { what: Some(CertsCommand::RotateCa(flags)), .. } => {
            exclusively(flags.plan, &steps, handle, || rotate_ca::rotate(&flags, &steps, handle))
        }
        Command::Certs { what: Some(CertsCommand::Take), .. } => {
            rotate_ca::install_from_stdin(&steps, handle)
        }
        Command::Certs { what: Some(CertsCommand::RotateKeys(flags)), .. } => {
            exclusively(flags.plan, &steps, handle, || rotate_keys::rotate(&flags, &steps, handle))
        }
        Command::Certs { what: Some(CertsCommand::TakeKeys), .. } => {
            rotate_keys::install_from_stdin(&steps, handle)
        }
        Command::Certs { what: None, output } => certs::list(output),
        Command::Kubeconfig(flags) => handle.block_on(kubeconfig::kubeconfig(&flags)),
        Command::Config(command) => config::config(&command, &steps, handle),
        Command::Change(flags) => change::change(&flags, &steps, handle),
        Command::Node(command) => node::enable(&command, &steps, handle),
        Command::Run(flags) => run::run(&flags, handle).map(|never| match never {}),
        Command::Token { what, kubeconfig } => token::token(&what, &kubeconfig, handle),
    }
}
