//! The backups' keys in this master's store member. They are outside the API server's prefix.

use std::time::Duration;

use bytes::Bytes;
use cluster::store_members;
use etcd::pb::{self, compare, kv_client::KvClient, request_op};
use host_base::{Error, Result, os::address};
use host_config::components::{Host, url};
use tokio::{
    runtime::{Builder, Handle},
    time::timeout,
};
use tonic::transport::{Channel, Endpoint};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The attempts to change a key that other masters may change at the same time.
pub(super) const ATTEMPTS: usize = 8;

/// One key.
pub(super) struct Kv<'a> {
    client: KvClient<Channel>,
    handle: &'a Handle,
    key: Bytes,
    /// Its content, for messages.
    what: &'static str,
}

/// The answer to a read.
pub(super) struct Found {
    pub(super) value: Option<Bytes>,
    /// The revision of the key's last write; zero if it does not exist.
    pub(super) written: i64,
    pub(super) header: pb::ResponseHeader,
}

/// Runs blocking work with a runtime of its own. The caller's may stop meanwhile, and its timers would then panic.
pub(super) fn with_runtime<T>(work: impl FnOnce(&Handle) -> Result<T>) -> Result<T> {
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
    let runtime = runtime.map_err(Error::api("start a runtime"))?;
    let _context = runtime.enter();
    work(runtime.handle())
}

impl<'a> Kv<'a> {
    pub(super) fn new(host: &Host, handle: &'a Handle, key: Bytes, what: &'static str) -> Result<Self> {
        if !address::is_local(host.address) {
            // The store at that address may be the original of this machine.
            return Err(Error::Refused(format!(
                "this host lacks its address {}: run trireme doctor",
                host.address
            )));
        }
        let _context = handle.enter();
        let tls = store_members::master_tls(&host.paths.pki())?;
        let endpoint =
            Endpoint::from_shared(url(host.address, 2379)).and_then(|endpoint| endpoint.tls_config(tls));
        let channel = endpoint.map_err(Error::api("reach this master's store member"))?.connect_lazy();
        Ok(Self { client: KvClient::new(channel), handle, key, what })
    }

    pub(super) fn read(&self) -> Result<Found> {
        let request = pb::RangeRequest { key: self.key.clone(), ..Default::default() };
        let answer =
            self.ask(&format!("read {} from the store", self.what), self.client.clone().range(request))?;
        let found = answer.key_values().map_err(Error::api(format!("decode {}", self.what)))?;
        Ok(Found {
            value: found.first().map(|found| found.value.clone()),
            written: found.first().map_or(0, |found| found.mod_revision),
            header: answer.header.unwrap_or_default(),
        })
    }

    /// Returns `false` if the key has changed since the revision `written`.
    pub(super) fn write(&self, value: Vec<u8>, written: i64) -> Result<bool> {
        let unchanged = pb::Compare {
            result: compare::CompareResult::Equal.into(),
            target: compare::CompareTarget::Mod.into(),
            key: self.key.clone(),
            target_union: Some(compare::TargetUnion::ModRevision(written)),
            ..Default::default()
        };
        let put = pb::PutRequest { key: self.key.clone(), value: value.into(), ..Default::default() };
        let success = vec![pb::RequestOp { request: Some(request_op::Request::RequestPut(put)) }];
        let request = pb::TxnRequest { compare: vec![unchanged], success, failure: Vec::new() };
        Ok(self
            .ask(&format!("record {} in the store", self.what), self.client.clone().txn(request))?
            .succeeded)
    }

    /// The error after [`ATTEMPTS`] writes that have returned `false`.
    pub(super) fn contended(&self) -> Error {
        Error::Refused(format!("other masters keep changing {}: try again", self.what))
    }

    fn ask<T>(
        &self,
        action: &str,
        request: impl Future<Output = tonic::Result<tonic::Response<T>>>,
    ) -> Result<T> {
        let answer = self.handle.block_on(async { timeout(REQUEST_TIMEOUT, request).await });
        Ok(answer.map_err(Error::api(action))?.map_err(Error::api(action))?.into_inner())
    }
}
