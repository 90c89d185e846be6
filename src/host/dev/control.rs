//! The commands for a running cluster. Each is one exchange of JSON on the socket in the cluster's folder.

use std::io::{self, Write};
use std::os::unix::net::UnixStream;
use std::{env, net::Shutdown, time::Duration};

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;
use tokio::time::timeout;

use crate::folder::{self, Folder};
use crate::{Error, START_TIMEOUT};

/// The time for a client's request, during which the cluster handles nothing else.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(clap::Subcommand, Debug, Deserialize, Serialize)]
pub(crate) enum Request {
    /// Show the masters, and which of them lead.
    Status,
    #[command(flatten)]
    Change(Change),
}

#[derive(clap::Subcommand, Debug, Deserialize, Serialize)]
pub(crate) enum Change {
    /// Kill a master with SIGKILL. It keeps its data.
    Kill(Target),
    /// Freeze a master with SIGSTOP.
    Pause(Target),
    /// Continue a paused master.
    Resume(Target),
    /// Start a killed master. A running one is shut down first.
    Restart(Target),
}

#[derive(clap::Args, Debug, Deserialize, Serialize)]
pub(crate) struct Target {
    /// A master, such as m1, or `leader` for the one that leads the store.
    pub(crate) master: String,
}

/// The text to print, or the reason for a refusal.
pub(crate) type Reply = Result<String, String>;

/// Sends a request to the cluster that KUBECONFIG names, or else to the user's only one.
pub(crate) fn send(request: &Request) -> Result<String, Error> {
    let (folder, mut stream) = find()?;
    let mut exchange = || -> io::Result<Reply> {
        stream.set_read_timeout(Some(START_TIMEOUT))?;
        stream.write_all(&serde_json::to_vec(request)?)?;
        stream.shutdown(Shutdown::Write)?;
        Ok(serde_json::from_reader(io::BufReader::new(&stream))?)
    };
    let action =
        format!("get an answer from the cluster in {}: it has ended or is suspended", folder.path.display());
    exchange().map_err(Error::system(action))?.map_err(Error::Refused)
}

fn find() -> Result<(Folder, UnixStream), Error> {
    let connect = |folder: Folder| UnixStream::connect(folder.socket()).ok().map(|stream| (folder, stream));
    let kubeconfigs = Vec::from_iter(env::split_paths(&env::var_os("KUBECONFIG").unwrap_or_default()));
    if let Some(path) = kubeconfigs.iter().find_map(|file| folder::of_kubeconfig(file)) {
        return Folder::open(path).ok().and_then(connect).ok_or_else(|| Error::Ended(path.into()));
    }
    let mut running = Vec::from_iter(Folder::all(&folder::parent()).filter_map(connect));
    if running.len() > 1 {
        let lines = Vec::from_iter(running.iter().map(|(folder, _)| format!("  {}", folder.export())));
        return Err(Error::SeveralClusters(lines.join("\n")));
    }
    running.pop().ok_or_else(|| Error::NoCluster(folder::parent()))
}

pub(crate) fn listen(folder: &Folder) -> Result<UnixListener, Error> {
    let action = format!("create the control socket in {}", folder.path.display());
    UnixListener::bind(folder.socket()).map_err(Error::system(action))
}

/// Reads a request, and writes the reply of `handle`. A client that only looks for clusters sends none.
pub(crate) async fn answer(mut stream: tokio::net::UnixStream, handle: impl AsyncFnOnce(Request) -> Reply) {
    let mut text = Vec::new();
    if let Ok(Ok(1..)) = timeout(REQUEST_TIMEOUT, stream.read_to_end(&mut text)).await {
        let reply = match serde_json::from_slice(&text) {
            Ok(request) => handle(request).await,
            Err(_) => Err("the cluster does not know this request: use the binary that started it".into()),
        };
        // The client may have been interrupted.
        let _ = stream.write_all(&serde_json::to_vec(&reply).unwrap_or_default()).await;
    }
}
