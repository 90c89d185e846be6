//! Leader fencing, without I/O. An election Lease gets a new epoch number whenever its holder changes. A
//! write that names an epoch commits only while that epoch is the current one, so a deposed leader cannot
//! write.

use crate::{
    flags::Config,
    store::{Compare, KeyValue, Op},
};
use api::meta::epoch::EPOCH_HEADER;
use api::meta::status::{Reason, Status};
use bytes::Bytes;
use http::HeaderMap;

/// A leader's claim that a write is made in its epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fence {
    lease: String,
    epoch: String,
}

impl Fence {
    /// Reads the header `Trireme-Epoch: NAMESPACE/NAME=N`.
    pub(crate) fn from_headers(headers: &HeaderMap) -> api::Result<Option<Fence>> {
        let Some(value) = headers.get(EPOCH_HEADER) else { return Ok(None) };
        let malformed =
            || Status::bad_request("the Trireme-Epoch header must have the form NAMESPACE/NAME=NUMBER");
        let text = value.to_str().map_err(|_| malformed())?;
        let (lease, epoch) = text.split_once('=').ok_or_else(malformed)?;
        let well_formed = lease.split('/').count() == 2 && epoch.parse::<u64>().is_ok();
        well_formed.then(|| Some(Fence { lease: lease.into(), epoch: epoch.into() })).ok_or_else(malformed)
    }

    /// The transaction condition that the claimed epoch is still the current one.
    pub(crate) fn compare(&self, config: &Config) -> Compare {
        Compare::Value { key: epoch_key(config, &self.lease), value: Bytes::from(self.epoch.clone()) }
    }

    /// The operation that reads the current epoch. A transaction runs it if its compares fail.
    pub(crate) fn read(&self, config: &Config) -> Op {
        Op::Get { key: epoch_key(config, &self.lease) }
    }

    /// Fails with 409 unless the result of [`Fence::read`] is the claimed epoch.
    pub(crate) fn check(&self, current: Option<&KeyValue>) -> api::Result<()> {
        let (lease, epoch) = (&self.lease, &self.epoch);
        if current.is_some_and(|kv| kv.value == epoch.as_bytes()) {
            return Ok(());
        }
        Err(Status::new(Reason::Conflict, format!("leader election lease {lease}: epoch {epoch} is over")))
    }
}

/// The key that holds the epoch of an election Lease (`NAMESPACE/NAME`).
pub(crate) fn epoch_key(config: &Config, lease: &str) -> String {
    format!("{}/trireme/epochs/{lease}", config.prefix)
}
