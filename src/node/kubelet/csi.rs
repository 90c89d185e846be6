//! The Container Storage Interface (CSI) drivers on this node and the volumes that they have mounted. `volume::csi`
//! builds the requests for a pod's volume.
//!
//! Invariants:
//! - A driver that hangs or is unavailable delays only its own volumes.
//! - Mounts are undone in reverse order, also after a kubelet restart.

mod driver;
pub(crate) mod expansion;
mod in_use;
mod mounting;
pub(crate) mod node_info;
mod plugins;
pub mod proto;
pub(crate) mod record;
mod usage;

use std::{
    collections::{BTreeMap, HashMap},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use tokio::{sync::Notify, time::Instant};

pub(crate) use driver::{Capability, Driver};
pub(crate) use in_use::InUse;
pub(crate) use mounting::MountRequest;
pub use plugins::{Announce, handler};
pub use usage::Usage;
use usage::{Claim, Published};

use crate::{Error, error::Result};

/// Timeout of a call to a driver.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to wait for an unregistered driver. A driver registers again shortly after it or the kubelet restarts.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(5);

/// A driver and its registration socket in `plugins_registry`.
struct Registered {
    socket: PathBuf,
    driver: Arc<Driver>,
}

/// The drivers and their volumes on this node.
pub struct Csi {
    /// The kubelet's root directory.
    root: PathBuf,
    limit: Duration,
    drivers: RwLock<BTreeMap<String, Registered>>,
    /// Notified when a driver registers.
    registered: Notify,
    /// Volumes that must stay attached to this node.
    pub(crate) in_use: InUse,
    /// One lock per shared volume, by unique name; the value is whether this process has staged the volume.
    staging_locks: Mutex<HashMap<String, Arc<tokio::sync::Mutex<bool>>>>,
    /// One lock per pod volume, by target path.
    busy: Mutex<HashMap<PathBuf, Arc<tokio::sync::Mutex<()>>>>,
    /// Volumes that this process has published, by target path.
    published: Mutex<BTreeMap<PathBuf, Published>>,
    /// The latest volume usage, by claim.
    usage: Mutex<BTreeMap<Claim, Usage>>,
    /// Notified when a pod's volumes have been unpublished.
    freed: Notify,
}

impl Csi {
    /// Loads the records of staged volumes from the root directory. `limit` is the timeout of a call to a driver.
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
            registered: Notify::new(),
            in_use,
            staging_locks: Mutex::default(),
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

    fn registered_driver(&self, name: &str) -> Option<Arc<Driver>> {
        let drivers = self.drivers.read();
        drivers.get(name).map(|known| known.driver.clone())
    }

    /// The driver of this name; waits briefly for it to register.
    pub(crate) async fn driver(&self, name: &str) -> Result<Arc<Driver>> {
        let until = Instant::now() + REGISTRATION_TIMEOUT;
        loop {
            let registered = self.registered.notified();
            if let Some(driver) = self.registered_driver(name) {
                return Ok(driver);
            }
            if tokio::time::timeout_at(until, registered).await.is_err() {
                let text = format!("driver name {name} not found in the list of registered CSI drivers");
                return Err(Error::Volume(text));
            }
        }
    }

    fn register(&self, socket: &Path, driver: Arc<Driver>) {
        let mut drivers = self.drivers.write();
        drivers.insert(driver.name().to_owned(), Registered { socket: socket.to_owned(), driver });
        self.registered.notify_waiters();
    }

    /// Removes the driver that registered through this socket, unless it has since registered through another.
    fn deregister(&self, socket: &Path) -> Option<String> {
        let mut drivers = self.drivers.write();
        let name = drivers.iter().find(|(_, known)| known.socket == socket).map(|(name, _)| name.clone())?;
        drivers.remove(&name);
        Some(name)
    }
}
