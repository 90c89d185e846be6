//! The KV service.

use super::{convert, errors, member::Member};
use crate::{
    consensus::node::NodeError,
    metrics::calls::Method,
    mvcc::command::{Command, Op, Outcome, Response as CommandResponse, Txn},
};
use etcd::pb;
use prost::Message;
use std::num::NonZeroU64;
use tonic::{Request, Response, Status};

/// Bytes that etcd adds to a request in its log entry.
const ENTRY_OVERHEAD: usize = 16;

impl Member {
    fn check_size(&self, bytes: usize) -> Result<(), Status> {
        // etcd applies the limit to the log entry, not to the bare request.
        let limit = self.config.flags.max_request_bytes.saturating_sub(ENTRY_OVERHEAD);
        if bytes > limit {
            return Err(errors::TOO_LARGE.into());
        }
        Ok(())
    }

    /// Proposes a command. A refusal becomes the client's error.
    pub(super) async fn propose(&self, command: Command) -> Result<(i64, CommandResponse), Status> {
        let _admitted = if command.grows() { Some(self.admit(&command).await?) } else { None };
        let _pending = self.metrics.pending();
        match self.node.propose(command).await {
            Ok(Outcome { revision, result }) => Ok((revision, result?)),
            Err(error) => {
                self.metrics.failed();
                Err(error.into())
            }
        }
    }

    /// Validates and runs a transaction.
    pub(super) async fn answer_txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Status> {
        let size = request.encoded_len();
        let serializable = serializable(&request);
        let txn = convert::txn(request, self.config.flags.max_txn_ops)?;
        if convert::is_read_only(&txn) {
            return self.read_txn(txn, serializable).await;
        }
        self.check_size(size)?;
        self.write_txn(txn).await
    }

    /// Runs a read-only transaction. A single range is served locally. Anything more goes through the log, so
    /// that all comparisons and reads see one revision.
    async fn read_txn(&self, txn: Txn, serializable: bool) -> Result<pb::TxnResponse, Status> {
        let single = txn.compare.is_empty() && txn.success.len() == 1;
        if let (true, Some(Op::Range(range))) = (single, txn.success.first())
            && range.revision >= 0
        {
            if !serializable {
                self.node.linearize().await?;
            }
            let (revision, found) = self.node.range(range.clone(), None).await?;
            let responses = vec![CommandResponse::Range(found?)];
            return Ok(convert::txn_response(self.header(revision), revision, true, responses));
        }
        self.write_txn(txn).await
    }

    async fn write_txn(&self, txn: Txn) -> Result<pb::TxnResponse, Status> {
        match self.propose(Command::Txn(txn)).await? {
            (revision, CommandResponse::Txn { succeeded, responses }) => {
                Ok(convert::txn_response(self.header(revision), revision, succeeded, responses))
            }
            (_, other) => Err(unexpected(&other)),
        }
    }
}

pub(super) fn unexpected(response: &CommandResponse) -> Status {
    Status::internal(format!("etcdserver: unexpected result {response:?}"))
}

fn serializable(request: &pb::TxnRequest) -> bool {
    use pb::request_op::Request;
    let ops = request.success.iter().chain(&request.failure);
    let mut ranges = ops.map(|op| match &op.request {
        Some(Request::RequestRange(range)) => range.serializable,
        _ => false,
    });
    ranges.all(|serializable| serializable)
}

#[tonic::async_trait]
impl pb::kv_server::Kv for Member {
    async fn range(&self, request: Request<pb::RangeRequest>) -> Result<Response<pb::RangeResponse>, Status> {
        let work = async {
            self.require_leader(request.metadata())?;
            let request = request.into_inner();
            let serializable = request.serializable;
            let max_bytes = NonZeroU64::new(request.max_bytes);
            let query = convert::range(request)?;
            if !serializable {
                self.node.linearize().await?;
            }
            let (revision, found) = self.node.range(query, max_bytes).await?;
            Ok(Response::new(convert::range_response(self.header(revision), found?)))
        };
        self.metrics.calls.unary(Method::Range, work).await
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        let work = async {
            self.require_leader(request.metadata())?;
            let size = request.get_ref().encoded_len();
            let put = convert::put(request.into_inner())?;
            self.check_size(size)?;
            match self.propose(Command::Put(put)).await? {
                (revision, CommandResponse::Put(prev)) => Ok(Response::new(pb::PutResponse {
                    header: self.header(revision),
                    prev_kv: prev.map(convert::key_value),
                })),
                (_, other) => Err(unexpected(&other)),
            }
        };
        self.metrics.calls.unary(Method::Put, work).await
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        let work = async {
            self.require_leader(request.metadata())?;
            let size = request.get_ref().encoded_len();
            let delete = convert::delete(request.into_inner())?;
            self.check_size(size)?;
            match self.propose(Command::Delete(delete)).await? {
                (revision, CommandResponse::Delete { deleted, prev }) => {
                    Ok(Response::new(convert::delete_response(self.header(revision), deleted, prev)))
                }
                (_, other) => Err(unexpected(&other)),
            }
        };
        self.metrics.calls.unary(Method::DeleteRange, work).await
    }

    async fn txn(&self, request: Request<pb::TxnRequest>) -> Result<Response<pb::TxnResponse>, Status> {
        let work = async {
            self.require_leader(request.metadata())?;
            self.answer_txn(request.into_inner()).await.map(Response::new)
        };
        self.metrics.calls.unary(Method::Txn, work).await
    }

    async fn compact(
        &self,
        request: Request<pb::CompactionRequest>,
    ) -> Result<Response<pb::CompactionResponse>, Status> {
        let work = async {
            self.require_leader(request.metadata())?;
            let request = request.into_inner();
            let (revision, _) = self.propose(Command::Compact(request.revision)).await?;
            if request.physical {
                self.node.local.machine.wait_scrubbed().await.map_err(NodeError::from)?;
            }
            Ok(Response::new(pb::CompactionResponse { header: self.header(revision) }))
        };
        self.metrics.calls.unary(Method::Compact, work).await
    }
}
