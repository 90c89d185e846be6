//! Drivers of the Container Storage Interface (CSI) on this node, and what they have mounted.
//!
//! Keeps true: a driver that hangs or is away holds up nothing but the volumes that are its own; what was mounted is
//! undone in the reverse order, also by the next kubelet. What a pod's volume needs is left to `volume`.

pub(crate) mod announce;
mod driver;
pub(crate) mod growth;
mod in_use;
mod mounting;
mod plugins;
pub(crate) mod record;
mod usage;

use std::{
    collections::{BTreeMap, HashMap},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard, RwLock};
use tokio::{sync::Notify, time::Instant};

pub(crate) use driver::{Ability, Driver};
pub(crate) use in_use::InUse;
pub(crate) use mounting::Wanted;
pub use plugins::{Announce, watch};
pub use usage::Usage;
use usage::{Claim, Published};

use crate::{Error, error::Result};

/// The node's part of the CSI (`csi.v1`), generated from `csi.proto`.
#[expect(missing_docs, clippy::all, clippy::pedantic, reason = "generated code")]
pub mod proto {
    tonic::include_proto!("csi.v1");
}

/// The protocol by which plug-ins register, generated from `registration.proto`.
#[expect(unreachable_pub, clippy::pedantic, reason = "generated code")]
mod registration {
    tonic::include_proto!("pluginregistration");
}

/// Time limit of a call.
pub const LIMIT: Duration = Duration::from_secs(120);
/// Time to wait for a driver that is not there: it registers again soon after a restart of the kubelet or its own.
const PATIENCE: Duration = Duration::from_secs(5);

/// Pause before the second attempt of a call that failed; each further pause is twice as long, up to [`RETRY_MOST`].
const RETRY_FIRST: Duration = Duration::from_millis(500);
const RETRY_MOST: Duration = Duration::from_secs(122);

/// A driver and the socket in `plugins_registry` that it registered by.
struct Known {
    socket: PathBuf,
    driver: Arc<Driver>,
}

/// The drivers and their volumes on this node.
pub struct Csi {
    /// The kubelet's own directory.
    root: PathBuf,
    limit: Duration,
    drivers: RwLock<BTreeMap<String, Known>>,
    /// A driver came.
    came: Notify,
    /// Volumes that must stay attached to this node.
    pub(crate) in_use: InUse,
    /// Locks of the volumes that pods share, by name; the value says whether this process has had the volume staged.
    turns: Mutex<HashMap<String, Arc<tokio::sync::Mutex<bool>>>>,
    /// Locks of the pods' volumes, by path.
    busy: Mutex<HashMap<PathBuf, Arc<tokio::sync::Mutex<()>>>>,
    /// Volumes that this process has had published, by path.
    published: Mutex<BTreeMap<PathBuf, Published>>,
    /// The latest usage of the volumes of claims.
    usage: Mutex<BTreeMap<Claim, Usage>>,
    /// A pod gave volumes back.
    freed: Notify,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl Csi {
    /// The volumes from the kubelet's directory, without any driver yet. `limit` is the time limit of a call.
    #[must_use]
    pub fn new(root: &Path, limit: Duration) -> Arc<Self> {
        let in_use = InUse::default();
        for found in record::staged(root).unwrap_or_default() {
            in_use.staged(&found.record);
        }
        Arc::new(Self {
            root: root.to_owned(),
            limit,
            drivers: RwLock::default(),
            came: Notify::new(),
            in_use,
            turns: Mutex::default(),
            busy: Mutex::default(),
            published: Mutex::default(),
            usage: Mutex::default(),
            freed: Notify::new(),
        })
    }

    /// The names of volumes that must stay attached to this node.
    #[must_use]
    pub fn volumes_in_use(&self) -> Vec<String> {
        self.in_use.list()
    }

    fn known(&self, name: &str) -> Option<Arc<Driver>> {
        let drivers = self.drivers.read();
        drivers.get(name).map(|known| known.driver.clone())
    }

    /// The driver of this name, once it has registered.
    pub(crate) async fn driver(&self, name: &str) -> Result<Arc<Driver>> {
        let until = Instant::now() + PATIENCE;
        loop {
            let came = self.came.notified();
            if let Some(driver) = self.known(name) {
                return Ok(driver);
            }
            if tokio::time::timeout_at(until, came).await.is_err() {
                let text = format!("driver name {name} not found in the list of registered CSI drivers");
                return Err(Error::Volume(text));
            }
        }
    }

    fn register(&self, socket: &Path, driver: Arc<Driver>) {
        let mut drivers = self.drivers.write();
        drivers.insert(driver.name().to_owned(), Known { socket: socket.to_owned(), driver });
        self.came.notify_waiters();
    }

    /// Forgets the driver that registered by this socket, unless it has registered by another one since.
    fn deregister(&self, socket: &Path) -> Option<String> {
        let mut drivers = self.drivers.write();
        let name = drivers.iter().find(|(_, known)| known.socket == socket).map(|(name, _)| name.clone())?;
        drivers.remove(&name);
        Some(name)
    }
}
