//! Imports the image archives in a node's folder, and keeps the built-in images in its runtime.

use std::{
    fs,
    os::unix::fs::MetadataExt,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use host_base::{Error, Result};
use host_config::components::Host;
use machine::{image_folder, runtime::NodeRuntime};
use tokio::task::spawn_blocking;

/// The pause while an archive is not imported.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// The inode and creation time of the runtime's socket when the built-in images were last checked.
static CHECKED_SOCKET: Mutex<Option<(u64, i64, i64)>> = Mutex::new(None);

/// Imports the image archives that are due for import, or every archive if `all` is set. It can be cancelled
/// between two archives. Returns whether all are imported.
pub(super) async fn import(host: &Host, all: bool) -> Result<bool> {
    let repaired = blocking(host, repair_built_in).await;
    if all {
        blocking(host, image_folder::start).await?;
    }
    while blocking(host, image_folder::step).await? {}
    repaired?;
    blocking(host, |_| image_folder::is_imported()).await
}

/// Checks the pause and DNS images at the start, and after each restart of the runtime, which creates its socket anew.
fn repair_built_in(host: &Host) -> Result<()> {
    let socket =
        fs::metadata(&host.paths.runtime).ok().map(|found| (found.ino(), found.ctime(), found.ctime_nsec()));
    let mut checked = CHECKED_SOCKET.lock().unwrap_or_else(PoisonError::into_inner);
    if socket.is_some() && socket != *checked {
        NodeRuntime::of(host).repair_images()?;
        *checked = socket;
    }
    Ok(())
}

async fn blocking<T: Send + 'static>(host: &Host, work: fn(&Host) -> Result<T>) -> Result<T> {
    let host = host.clone();
    spawn_blocking(move || work(&host)).await.map_err(Error::api("import image archives"))?
}
