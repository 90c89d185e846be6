//! The Batch service, which etcd does not have: a call costs client and member more than a small transaction does.
//!
//! Keeps true: each transaction is checked, done and answered as if it had come alone.

use super::{
    member::Member,
    pb::batch::{MOST_TXNS, TxnsRequest, TxnsResponse, batch_server::Batch},
};
use futures::future::join_all;
use tonic::{Request, Response, Status};

#[tonic::async_trait]
impl Batch for Member {
    async fn txns(&self, request: Request<TxnsRequest>) -> Result<Response<TxnsResponse>, Status> {
        self.require_leader(request.metadata())?;
        let TxnsRequest { txns } = request.into_inner();
        if txns.len() > MOST_TXNS {
            let why = format!("too many transactions in a batch: {}, at most {MOST_TXNS}", txns.len());
            return Err(Status::invalid_argument(why));
        }
        let results = join_all(txns.into_iter().map(|txn| self.answer_txn(txn))).await;
        Ok(Response::new(TxnsResponse { results: results.into_iter().map(Into::into).collect() }))
    }
}
