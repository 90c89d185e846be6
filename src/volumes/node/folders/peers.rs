//! The file `.peers`, in which a master has put the kubelets that this one shares volumes with.

use std::{fs, path::Path};

use volume_model::replication::Peers;

use super::{CHANGED, check_disk, folder, records};
use crate::error::Result;

const FILE: &str = ".peers";

/// No peers if the file is missing or damaged. A master then writes it again.
pub(crate) fn read(root: &Path) -> Peers {
    serde_json::from_slice(&fs::read(folder(root, FILE)).unwrap_or_default()).unwrap_or_default()
}

pub(crate) fn write(root: &Path, peers: &Peers) -> Result<()> {
    check_disk(root)?;
    records::write(&folder(root, FILE), serde_json::json!(peers).to_string().as_bytes())?;
    CHANGED.notify_waiters();
    Ok(())
}
