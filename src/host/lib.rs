//! What runs on a host, with which flags, and how a host comes into a cluster and goes.
//!
//! Keeps true: everything can be refused with the reason before anything is changed; what is done on a host is done by
//! systemd, containerd and the components themselves, so that nothing of it needs this program to go on.

mod agent;
mod backup;
mod cluster;
mod commands;
mod config;
mod error;
mod interrupt;
mod machine;
mod status;
mod steps;
mod undo;

use std::{path::PathBuf, sync::Arc, time::Duration};

use clap::Subcommand;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::{
    cluster::{api, ca_transfer},
    commands::{
        certs, init, join, kubeconfig, leave, recover, remove, reset, restore, rotate_ca, token, upgrade,
    },
};

pub use agent::agent;
pub use backup::{options::BackupOptions, time::Period};
pub use cluster::rolling::Ssh;
pub use commands::backup::BackupFlags;
pub use commands::config::ConfigCommand;
pub use commands::image::ImageCommand;
pub use commands::init::InitFlags;
pub use commands::join::JoinFlags;
pub use commands::kubeconfig::KubeconfigFlags;
pub use commands::leave::LeaveFlags;
pub use commands::node::NodeCommand;
pub use commands::recover::RecoverFlags;
pub use commands::relocate::MoveFlags;
pub use commands::reset::ResetFlags;
pub use commands::restore::{Goal, RestoreFlags};
pub use commands::rotate_ca::RotateFlags;
pub use commands::run::RunFlags;
pub use commands::undo::UndoFlags;
pub use commands::upgrade::UpgradeFlags;
pub use config::balancer::{Balancer, Pace};
pub use config::components::{
    API_PORT, COMPONENTS, Cluster, Component, Host, Master, Places, Role, SharedMachine, together,
};
pub use config::kubelet::kubelet_config;
pub use config::options::Options;
pub use config::registries::Registry;
pub use config::settings::{NetworkPlugin, Settings};
pub use error::{Error, Result};
pub use machine::consent::Consent;
pub use machine::files::create_private;
pub use machine::runtime::Runtime;
pub use machine::{exec, images};
pub use status::{Output, StatusFlags};
pub use steps::{Say, Steps, print};
pub use undo::past::Decrypt;

/// What is typed on a host.
#[derive(Subcommand, Clone, Debug)]
pub enum Command {
    /// Make this host the first master of a new cluster.
    Init(Box<InitFlags>),
    /// Make this host a worker or, with --master, a further master of a cluster.
    Join(Box<JoinFlags>),
    /// Take this host out of its cluster in peace: pods move first, and the store's other members are told.
    Leave(LeaveFlags),
    /// Give this host another address in the cluster.
    Move(MoveFlags),
    /// Take this host out of its cluster, whatever state that is in, and remove what the cluster has left on it.
    Reset(ResetFlags),
    /// Take another host, which is lost for good, out of the cluster.
    Remove {
        /// Its name, as `trireme status` shows it.
        host: String,
    },
    /// Check this host's configuration, or put it into effect.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Make a master that has no kubelet a Node.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Show the cluster's hosts and who leads.
    Status(StatusFlags),
    /// Say what is wrong with the cluster, where, since when, and what to do. Exits with 1 if anything is.
    Doctor {
        /// How the problems are printed.
        #[command(flatten)]
        flags: StatusFlags,
        /// Instead, write this host's logs and the cluster's state to a .tar.gz file for a bug report, without secrets.
        #[arg(long, value_name = "FILE", conflicts_with = "output")]
        bundle: Option<PathBuf>,
    },
    /// Import container images on a node that reaches no registry.
    #[command(subcommand)]
    Image(ImageCommand),
    /// Install another version on all hosts, one after the other, masters first.
    Upgrade(UpgradeFlags),
    /// Save the whole cluster to a file, authorities and secrets included.
    Backup(BackupFlags),
    /// Make this host the first master of a cluster that begins with a saved one.
    Restore(Box<RestoreFlags>),
    /// Bring back what was deleted or changed in a namespace since a time, while the cluster runs.
    Undo(UndoFlags),
    /// Go on with this master alone when the majority of masters is lost for good.
    Recover(RecoverFlags),
    /// Show when this host's certificates end.
    Certs {
        /// What to do instead.
        #[command(subcommand)]
        what: Option<CertsCommand>,
        /// Output format.
        #[arg(short, long, value_enum, default_value = "table")]
        output: Output,
    },
    /// Make a kubeconfig for a user.
    Kubeconfig(KubeconfigFlags),
    /// Run this host's components, as `trireme init` or `trireme join` has set it up: what its systemd unit does.
    Run(RunFlags),
    /// Tokens with which hosts join.
    Token {
        /// What to do.
        #[command(subcommand)]
        what: TokenCommand,
        /// The kubeconfig of an administrator.
        #[arg(long, global = true, env = "KUBECONFIG", default_value = "/etc/kubernetes/admin.conf")]
        kubeconfig: PathBuf,
    },
}

/// `trireme certs …`
#[derive(Subcommand, Clone, Debug)]
pub enum CertsCommand {
    /// Make all certificates of this master anew while it runs. It does so by itself 90 days before their end.
    Renew,
    /// Replace the cluster's certificate authorities, host by host over ssh, while everything runs.
    RotateCa(RotateFlags),
    /// Install the certificate authorities that `rotate-ca` sends.
    #[command(hide = true)]
    Take,
}

/// `trireme token …`
#[derive(Subcommand, Clone, Debug)]
pub enum TokenCommand {
    /// Make a token, and print the line that is typed on a host that is to join.
    Create {
        /// How long it lives; with 0 it never expires.
        #[arg(long, value_parser = serve::flags::duration, default_value = "24h")]
        ttl: Duration,
        /// For a further master: this one hands on the cluster's authorities, sealed.
        #[arg(long)]
        master: bool,
    },
    /// Show the tokens that there are, without their secrets.
    List,
    /// End a token.
    #[command(visible_alias = "delete")]
    Revoke {
        /// The token, or the part before its dot.
        token: String,
    },
}

/// Runs a command. `stop` interrupts it; it can then be run again.
///
/// # Errors
/// With what is wrong and what to do.
pub async fn run(command: Command, decrypt: Decrypt, stop: CancellationToken) -> Result<()> {
    let work = move |steps, handle: &Handle| perform(command, decrypt, steps, handle);
    steps::print(&interrupt::run(Steps::printed(), &stop, work, interrupt::stop_children).await?)
}

fn perform(command: Command, decrypt: Decrypt, steps: Arc<Steps>, handle: &Handle) -> Result<String> {
    match command {
        Command::Init(flags) => init::init(&flags, &steps, handle),
        Command::Join(flags) => join::join(&flags, &steps, handle),
        Command::Reset(flags) => reset::reset(&flags, &steps, handle),
        Command::Leave(flags) => leave::leave(&flags, &steps, handle),
        Command::Move(flags) => commands::relocate::relocate(&flags, &steps, handle),
        Command::Remove { host } => handle.block_on(remove::remove(&host)),
        Command::Status(flags) => status::status(&flags, handle),
        Command::Doctor { bundle: Some(file), .. } => status::bundle(&file, &steps, handle),
        Command::Doctor { flags, bundle: None } => status::doctor(&flags, handle),
        Command::Image(command) => commands::image::image(&command, &steps),
        Command::Upgrade(flags) => upgrade::upgrade(&flags, &steps, handle),
        Command::Backup(flags) => commands::backup::backup(&flags, &steps, handle),
        Command::Restore(flags) => restore::restore(&flags, &steps, handle),
        Command::Undo(flags) => commands::undo::undo(&flags, decrypt, &steps, handle),
        Command::Recover(flags) => recover::recover(&flags, &steps, handle),
        Command::Certs { what: Some(CertsCommand::Renew), .. } => certs::renew_all(),
        Command::Certs { what: Some(CertsCommand::RotateCa(flags)), .. } => {
            rotate_ca::rotate(&flags, &steps, handle)
        }
        Command::Certs { what: Some(CertsCommand::Take), .. } => rotate_ca::take(&steps, handle),
        Command::Certs { what: None, output } => certs::list(output),
        Command::Kubeconfig(flags) => kubeconfig::kubeconfig(&flags),
        Command::Config(command) => commands::config::config(&command, &steps, handle),
        Command::Node(command) => commands::node::enable(&command, &steps, handle),
        Command::Run(flags) => commands::run::run(&flags).map(|never| match never {}),
        Command::Token { what, kubeconfig } => handle.block_on(async {
            let client = api::connect(&kubeconfig).await?;
            match what {
                TokenCommand::Create { ttl, master } => {
                    let invitation = token::create(&client, ttl).await?;
                    let key = if master { Some(ca_transfer::Key::random()?) } else { None };
                    if let Some(key) = &key {
                        let pki = Places::standard().config.join("pki");
                        ca_transfer::publish(&client, &pki, key, invitation.secret.clone()).await?;
                    }
                    Ok(format!("{}\n", invitation.command(key.as_ref())))
                }
                TokenCommand::List => token::list(&client).await,
                TokenCommand::Revoke { token } => {
                    token::revoke(&client, &token).await.map(|()| String::new())
                }
            }
        }),
    }
}
