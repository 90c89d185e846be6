//! `trireme store`: runs a member, or a tool for snapshots and archives.

use crate::{
    backup::{self, Tool},
    error::Error,
    flags::Flags,
    network::transport::listen,
    run,
};
use axum::{Router, http::StatusCode, response::IntoResponse, routing::get};
use etcd::InProcess;
use std::{io::Write, net::SocketAddr, path::PathBuf};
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
    /// Trireme only: IP address and port at which other hosts can read /metrics over plain HTTP, with a bearer
    /// token that the API server authorizes. Port 0 disables it.
    #[arg(long, requires = "metrics_kubeconfig")]
    pub metrics_bind_address: Option<SocketAddr>,
    /// Trireme only: kubeconfig file for authenticating and authorizing the tokens of --metrics-bind-address.
    #[arg(long)]
    pub metrics_kubeconfig: Option<PathBuf>,
}

impl Cli {
    /// Serves `--metrics-bind-address` for the member in `in_process`, until the future is dropped. The caller
    /// supplies `authorizer`, because the store does not know the Kubernetes API.
    pub fn serve_metrics<T: FnOnce(PathBuf) -> serve::Authorizer>(
        &self,
        in_process: InProcess,
        authorizer: T,
    ) -> impl Future<Output = Result<(), Error>> + use<T> {
        let wanted = self
            .metrics_bind_address
            .filter(|address| address.port() != 0)
            .zip(self.metrics_kubeconfig.clone().map(authorizer));
        let scrape = move || {
            let starting =
                || (StatusCode::SERVICE_UNAVAILABLE, "the member is not running\n").into_response();
            std::future::ready(
                in_process.member().map_or_else(starting, |member| serve::metrics::render(&member.metrics())),
            )
        };
        async move {
            let Some((address, authorizer)) = wanted else { return std::future::pending().await };
            let router = serve::authorized(Router::new().route("/metrics", get(scrape)), authorizer);
            let listener = listen(&format!("http://{address}")).await?;
            Ok(serve::http(listener, router, CancellationToken::new()).await?)
        }
    }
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
