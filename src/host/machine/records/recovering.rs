//! The record of a `trireme recover` that has begun to rewrite the store and has not finished.

use std::net::IpAddr;

use host_base::{Error, Result};
use serde::{Deserialize, Serialize};

use host_config::setup::Setup;

use crate::records::journal::Entry;

/// An unfinished recovery.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Recovering {
    /// The cluster's token, so that the record does not apply to a restored cluster.
    token: String,
    /// The virtual IP after the recovery.
    pub virtual_ip: Option<IpAddr>,
    /// Whether this host has started as the only master.
    has_started: bool,
}

impl Recovering {
    pub fn begin(setup: &Setup, virtual_ip: Option<IpAddr>) -> Result<()> {
        Self { token: setup.cluster.token.clone(), virtual_ip, has_started: false }.write()
    }

    pub fn read(setup: &Setup) -> Option<Self> {
        let record: Self = Entry::Recover.record().find()?;
        (record.token == setup.cluster.token).then_some(record)
    }

    pub fn finish() -> Result<()> {
        Entry::Recover.record().remove()
    }

    /// Fails if the store may be rewritten while `host.json` still lists other masters. As a cluster of one, it would
    /// make them stop, also if they have come back and hold later writes.
    pub fn check_start(setup: &Setup) -> Result<()> {
        match Self::read(setup).filter(|record| !record.has_started) {
            Some(_) if !setup.other_masters().is_empty() => Err(Error::Refused(
                "trireme recover was interrupted, and may have rewritten this master's store: run it again"
                    .into(),
            )),
            Some(record) => Self { has_started: true, ..record }.write(),
            None => Ok(()),
        }
    }

    fn write(&self) -> Result<()> {
        Entry::Recover.record().write(self)
    }
}
