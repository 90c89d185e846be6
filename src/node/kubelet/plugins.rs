//! Plugin registration: watches `plugins_registry` for the sockets of CSI drivers, device plugins and DRA drivers.
//!
//! Invariants:
//! - A recreated socket is a new plugin, and removing a socket deregisters its plugin.
//! - A plugin that hangs or is rejected does not delay the others.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::{FileTypeExt, MetadataExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use platform::{files::FileWatch, tasks::restarting};
use tokio::task::{AbortHandle, JoinSet};
use tonic::{Code, Response, Status};

use crate::{Error, error::Result, os::socket};
pub use proto::PluginInfo;
use proto::{InfoRequest, RegistrationStatus, registration_client::RegistrationClient};

/// The registration protocol, generated from `registration.proto`.
#[expect(missing_docs, unreachable_pub, clippy::pedantic, reason = "generated code")]
mod proto {
    tonic::include_proto!("pluginregistration");
}

/// The registration directory, below the kubelet's root directory.
const REGISTRY_DIR: &str = "plugins_registry";
/// The interval at which the directory is read without an event.
const RESYNC_INTERVAL: Duration = Duration::from_secs(20);
/// Maximum depth of a socket in the directory.
const MAX_DEPTH: usize = 3;
/// Timeout of a call to the registration service.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Initial backoff after a failed call; it doubles up to [`MAX_BACKOFF`].
pub(crate) const INITIAL_BACKOFF: Duration = Duration::from_millis(500);
pub(crate) const MAX_BACKOFF: Duration = Duration::from_secs(3);
/// The longest backoff of a plugin that was rejected, as opposed to unreachable.
const MAX_REJECTED_BACKOFF: Duration = Duration::from_secs(122);

/// The part of the kubelet that uses one type of plugin. A plugin is identified by its registration socket.
#[async_trait]
pub trait Handler: Send + Sync + 'static {
    /// The type that such plugins report.
    fn kind(&self) -> &'static str;

    /// Validates a plugin that serves at `endpoint`, and begins to use it.
    async fn admit(&self, socket: &Path, endpoint: &Path, info: &PluginInfo) -> Result<()>;

    /// Called for each socket that has disappeared, whatever its type was.
    async fn remove(&self, socket: &Path);
}

/// Awaits a call with a timeout, and names the plugin and the call in the error.
pub(crate) async fn with_timeout<T>(
    limit: Duration,
    name: &str,
    call: &str,
    answer: impl Future<Output = std::result::Result<Response<T>, Status>>,
) -> Result<T> {
    let answer = tokio::time::timeout(limit, answer).await;
    let answer = answer.unwrap_or_else(|_| {
        Err(Status::new(Code::DeadlineExceeded, format!("no answer in {} s", limit.as_secs())))
    });
    answer.map(Response::into_inner).map_err(|status| {
        let (code, text) = (status.code(), status.message());
        Error::Driver { text: format!("{name}: {call}: rpc error: code = {code:?} desc = {text}"), code }
    })
}

/// Device, inode and ctime, which distinguish successive sockets at the same path.
type SocketId = (u64, u64, i64, i64);

/// Registers and deregisters the plugins below the kubelet's `root` directory until dropped.
pub async fn watch(root: PathBuf, handlers: Vec<Arc<dyn Handler>>) {
    let folder = root.join(REGISTRY_DIR);
    if let Err(error) = fs::create_dir_all(&folder) {
        tracing::error!(folder = %folder.display(), %error, "cannot create the plugin registration directory");
    }
    let registry = Arc::new(Registry(handlers));
    let mut known: BTreeMap<PathBuf, (SocketId, AbortHandle)> = BTreeMap::new();
    let mut tasks = JoinSet::new();
    let mut watch = FileWatch::default();
    loop {
        let mut found = BTreeMap::new();
        find(&folder, MAX_DEPTH, &mut watch, &mut found);
        let gone = known.extract_if(.., |path, (identity, _)| found.get(path) != Some(identity));
        let mut before: BTreeMap<PathBuf, AbortHandle> = gone.map(|(path, (_, task))| (path, task)).collect();
        for (path, identity) in found {
            known.entry(path).or_insert_with_key(|path| {
                let registry = registry.clone();
                let path = path.clone();
                let mut earlier = before.remove(&path);
                let add = move || registry.clone().add(path.clone(), earlier.take());
                (identity, tasks.spawn(restarting("plugin registration", add)))
            });
        }
        for (path, task) in before {
            let registry = registry.clone();
            tasks.spawn(async move { registry.remove(&path, &task).await });
        }
        while tasks.try_join_next().is_some() {}
        watch.changed(RESYNC_INTERVAL).await;
    }
}

fn find(folder: &Path, depth: usize, watch: &mut FileWatch, found: &mut BTreeMap<PathBuf, SocketId>) {
    watch.add(folder);
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        let Ok(metadata) = entry.metadata() else { continue };
        if metadata.is_dir() && depth > 0 && !is_hidden {
            find(&path, depth - 1, watch, found);
        } else if metadata.file_type().is_socket() && !is_hidden {
            let identity = (metadata.dev(), metadata.ino(), metadata.ctime(), metadata.ctime_nsec());
            found.insert(path, identity);
        }
    }
}

struct Registry(Vec<Arc<dyn Handler>>);

impl Registry {
    /// Registers a plugin, retrying without limit. `before` is the task of the previous socket at this path.
    async fn add(self: Arc<Self>, path: PathBuf, before: Option<AbortHandle>) {
        if let Some(before) = before {
            self.remove(&path, &before).await;
        }
        let mut delay = INITIAL_BACKOFF;
        while let Err(error) = self.register(&path).await {
            tracing::warn!(socket = %path.display(), error = error.chain(), "RegisterPlugin failed, trying again");
            tokio::time::sleep(delay).await;
            let is_rejected = matches!(error, Error::Volume(_) | Error::Plugin(_));
            delay = (delay * 2).min(if is_rejected { MAX_REJECTED_BACKOFF } else { MAX_BACKOFF });
        }
    }

    async fn register(&self, path: &Path) -> Result<()> {
        let mut plugin = RegistrationClient::new(socket::channel(path));
        let info = with_timeout(TIMEOUT, "plugin", "GetInfo", plugin.get_info(InfoRequest {})).await?;
        let result = self.admit(path, &info).await;
        let error = result.as_ref().err().map(Error::chain).unwrap_or_default();
        let status = RegistrationStatus { plugin_registered: result.is_ok(), error };
        let published = plugin.notify_registration_status(status);
        let published = with_timeout(TIMEOUT, &info.name, "NotifyRegistrationStatus", published).await;
        result.and(published.map(drop))
    }

    async fn admit(&self, path: &Path, info: &PluginInfo) -> Result<()> {
        let (kind, at) = (&info.r#type, path.display());
        let handler = self.0.iter().find(|handler| handler.kind() == kind);
        let unknown =
            || Error::Plugin(format!("no handler registered for plugin type: {kind} at socket {at}"));
        let endpoint = if info.endpoint.is_empty() { path } else { Path::new(&info.endpoint) };
        handler.ok_or_else(unknown)?.admit(path, endpoint, info).await
    }

    async fn remove(&self, path: &Path, task: &AbortHandle) {
        task.abort();
        while !task.is_finished() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        futures::future::join_all(self.0.iter().map(|handler| handler.remove(path))).await;
    }
}
