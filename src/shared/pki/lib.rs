//! `trireme admin`: low-level tools that generate a host's certificates and kubeconfigs, a user's kubeconfig,
//! and the manifest of a bootstrap token. They do not copy files to other hosts, start processes or call the
//! API.
//!
//! Invariants:
//! - An existing CA or service account key is never overwritten.
//! - Private keys are written atomically, with mode 0600.
//! - Every command is idempotent.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use tokio_util::sync::CancellationToken;

mod certificates;
mod envtest;
mod error;
mod files;
mod kubeconfig;
mod token;

pub use certificates::{
    CROSS_SIGNED_CA_FILE, ENCRYPTION_CONFIG_FILE, Files, Host, NewKeys, TOKEN_KEYS_FILE,
    TOKEN_PUBLIC_KEY_FILE, alternative_names, ca_certificates, ca_hash, ensure_host, keeps_encrypting_keys,
    matches_key, new_authorities, new_keys, not_after, outdated, user, user_for, without_old_authorities,
    without_old_token_keys,
};
pub use error::Error;
pub use files::{Mode, file_sha256, print, write};
pub use kubeconfig::{Credential, Kubeconfig};
pub use token::Token;

/// `trireme admin …`
#[derive(Args, Debug, Clone)]
pub struct Flags {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands of `trireme admin`.
#[derive(Subcommand, Debug, Clone)]
pub enum Command {
    /// Generate a host's certificates, keys and kubeconfigs. Existing CAs are kept; a certificate is reissued
    /// if its names have changed or it expires soon.
    Pki(PkiFlags),
    /// Write a kubeconfig with a client certificate.
    Kubeconfig(KubeconfigFlags),
    /// Print the manifest of the cluster's bootstrap token (a Secret in kube-system).
    Token(TokenFlags),
    /// Create a directory with the binaries for controller-runtime's envtest, and print its path: `export
    /// KUBEBUILDER_ASSETS=$(trireme admin envtest)`.
    Envtest {
        /// Directory to create [default: ~/.local/share/trireme/envtest].
        #[arg(long)]
        dir: Option<PathBuf>,
    },
}

/// The role of a host in the cluster.
#[derive(ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Store, kube-apiserver, kube-scheduler, kube-controller-manager and kube-proxy.
    Master,
    /// Kubelet and kube-proxy.
    Worker,
}

/// Flags of `trireme admin pki`.
#[derive(Args, Debug, Clone)]
pub struct PkiFlags {
    /// Output directory: certificates go to DIR/pki, kubeconfigs to DIR.
    #[arg(long)]
    pub dir: PathBuf,
    /// Directory with the CA keys, the service account key and the bootstrap token; created if missing. Use
    /// the same directory for all hosts of a cluster.
    #[arg(long)]
    pub shared: PathBuf,
    /// Role of the host.
    #[arg(long, value_enum)]
    pub role: Role,
    /// Name of the host.
    #[arg(long)]
    pub name: String,
    /// IP addresses of the host, the primary one first.
    #[arg(long, value_delimiter = ',', required = true)]
    pub address: Vec<IpAddr>,
    /// URL of the load-balanced API endpoint.
    #[arg(long)]
    pub endpoint: String,
    /// Additional names and IP addresses for the API server's certificate, such as the load balancer's.
    #[arg(long, value_delimiter = ',')]
    pub san: Vec<String>,
    /// Cluster IP of the Service `kubernetes`.
    #[arg(long, default_value = "10.96.0.1")]
    pub service_address: IpAddr,
    /// DNS domain of the cluster.
    #[arg(long, default_value = "cluster.local")]
    pub domain: String,
    /// Reissue all certificates, not only those that expire soon.
    #[arg(long)]
    pub renew: bool,
}

/// Flags of `trireme admin kubeconfig`.
#[derive(Args, Debug, Clone)]
pub struct KubeconfigFlags {
    /// Directory with the CA keys.
    #[arg(long)]
    pub shared: PathBuf,
    /// Path of the kubeconfig to write.
    #[arg(long)]
    pub out: PathBuf,
    /// URL of the load-balanced API endpoint.
    #[arg(long)]
    pub endpoint: String,
    /// User name in the client certificate.
    #[arg(long, default_value = "kubernetes-admin")]
    pub user: String,
    /// Group of the user (repeatable).
    #[arg(long, default_value = "system:masters")]
    pub group: Vec<String>,
}

/// Flags of `trireme admin token`.
#[derive(Args, Debug, Clone)]
pub struct TokenFlags {
    /// Directory with the CA keys and the bootstrap token.
    #[arg(long)]
    pub shared: PathBuf,
    /// Time until the token expires; 0 means never. To extend the token's lifetime, run this command again
    /// and apply the new manifest.
    #[arg(long, value_parser = serve::flags::duration, default_value = "24h")]
    pub ttl: Duration,
}

/// Runs a subcommand. It needs no running cluster and never waits; it takes `stop` only because every
/// component does.
pub async fn run(flags: Flags, stop: CancellationToken) -> Result<(), Error> {
    let work = tokio::task::spawn_blocking(move || perform(flags.command));
    tokio::select! {
        done = work => done.map_err(|_| Error::Interrupted)?,
        () = stop.cancelled() => Err(Error::Interrupted),
    }
}

fn perform(command: Command) -> Result<(), Error> {
    match command {
        Command::Pki(flags) => ensure_host(&Host::from(flags)),
        Command::Kubeconfig(flags) => {
            let shared = certificates::Shared::ensure(&flags.shared)?;
            certificates::ensure_user(&shared, &flags.out, &flags.endpoint, &flags.user, &flags.group)
        }
        Command::Token(flags) => {
            let token = Token::ensure(&flags.shared)?;
            files::print(&token.manifest(flags.ttl)?)
        }
        Command::Envtest { dir } => envtest::install(dir),
    }
}
