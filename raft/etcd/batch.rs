//! The Batch service, which etcd does not have: a call costs client and member more than a small request does.
//!
//! Keeps true: each transaction is checked, done and answered as if it had come alone; a revision is at least that of
//! every write that was acknowledged before it was asked for.

use super::{
    member::Member,
    pb::{
        TxnRequest,
        batch::{
            MOST_TXNS, RevisionRequest, RevisionResponse, TxnsRequest, TxnsResponse, batch_server::Batch,
        },
    },
};
use futures::{StreamExt, future::join_all, stream, stream::BoxStream};
use prost::Message;
use tonic::{Request, Response, Status, Streaming, metadata::MetadataMap};

#[tonic::async_trait]
impl Batch for Member {
    type RevisionsStream = BoxStream<'static, Result<RevisionResponse, Status>>;

    async fn txns(&self, request: Request<TxnsRequest>) -> Result<Response<TxnsResponse>, Status> {
        self.require_leader(request.metadata())?;
        let TxnsRequest { txns } = request.into_inner();
        if txns.len() > MOST_TXNS {
            let why = format!("too many transactions in a batch: {}, at most {MOST_TXNS}", txns.len());
            return Err(Status::invalid_argument(why));
        }
        let txns: Result<Vec<_>, _> = txns.into_iter().map(TxnRequest::decode).collect();
        let txns = txns.map_err(|error| Status::invalid_argument(error.to_string()))?;
        let results = join_all(txns.into_iter().map(|txn| self.answer_txn(txn))).await;
        Ok(Response::new(TxnsResponse { results: results.into_iter().map(Into::into).collect() }))
    }

    async fn revisions(
        &self,
        request: Request<Streaming<RevisionRequest>>,
    ) -> Result<Response<Self::RevisionsStream>, Status> {
        let (metadata, _, requests) = request.into_parts();
        let answers =
            stream::unfold((self.arc(), metadata, requests), async |(member, metadata, mut requests)| {
                let RevisionRequest {} = member.stop.run_until_cancelled(requests.next()).await??.ok()?;
                Some((member.revision(&metadata).await, (member, metadata, requests)))
            });
        Ok(Response::new(answers.boxed()))
    }
}

impl Member {
    async fn revision(&self, metadata: &MetadataMap) -> Result<RevisionResponse, Status> {
        self.require_leader(metadata)?;
        self.node.linearize().await?;
        Ok(RevisionResponse { revision: self.node.local.machine.revision() })
    }
}
