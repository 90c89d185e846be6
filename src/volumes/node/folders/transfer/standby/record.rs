//! The file `FOLDER/standby.json`, which names a standby's complete snapshots.

use std::{fs, io, path::Path};

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use volume_model::replication::Span;

use crate::{Error, error::Result, folders::records};

const FILE: &str = "standby.json";

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Record {
    pub(crate) spans: Vec<Span>,
    /// When the pods' subvolume got the data of a snapshot; `None` if it is empty.
    pub(crate) promoted: Option<Timestamp>,
}

impl Record {
    /// An empty record if the file is missing or damaged.
    pub(crate) fn read(folder: &Path) -> Result<Self> {
        match fs::read(folder.join(FILE)) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes).unwrap_or_default()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(Error::file("read the standby's record in", folder)(error)),
        }
    }

    pub(crate) fn write(&self, folder: &Path) -> Result<()> {
        records::write(&folder.join(FILE), serde_json::json!(self).to_string().as_bytes())
    }

    pub(crate) fn remove(folder: &Path) -> Result<()> {
        records::remove(&folder.join(FILE))
    }
}
