//! The transport to one store member: gRPC, or direct calls if the member runs in this process.
//!
//! Invariants:
//! - Both transports use the same messages.
//! - Every request requires a leader, so a member without one rejects it at once instead of queueing it.
//! - A value in an event or a page does not pin a larger buffer in memory.

use super::{Range, failure::ConnectionClosed, streams::Streams, wire};
use etcd::LocalMember;
use etcd::pb::{
    self,
    batch::{
        MAX_TXNS, RevisionRequest, RevisionResponse, TxnsRequest, TxnsResponse, batch_client::BatchClient,
    },
    kv_client::KvClient,
    lease_client::LeaseClient,
    watch_client::WatchClient,
};
use futures::{StreamExt, future::join_all, stream, stream::BoxStream};
use prost::Message;
use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, metadata::MetadataValue, transport::Channel};

/// Maximum message size in bytes: enough for a page of the largest objects.
const MAX_MESSAGE_BYTES: usize = 512 << 20;

/// The responses on a watch stream.
pub(super) type WatchResponses = BoxStream<'static, Result<pb::WatchResponse, Status>>;

#[derive(Clone)]
pub(super) enum Link {
    Remote(Remote),
    InProcess(Arc<dyn LocalMember>),
}

/// A connection to a member.
#[derive(Clone)]
pub(super) struct Remote(Arc<Connection>);

struct Connection {
    channel: Channel,
    is_closed: AtomicBool,
    revisions: Streams<RevisionRequest, RevisionResponse>,
    txns: Streams<TxnsRequest, TxnsResponse>,
}

impl From<Channel> for Remote {
    fn from(channel: Channel) -> Self {
        let (revisions, txns) = Default::default();
        Self(Arc::new(Connection { channel, is_closed: AtomicBool::new(false), revisions, txns }))
    }
}

impl Remote {
    /// Rejects all further batches: on a dead connection, their outcome would be unknown.
    pub(super) fn close(&self) {
        self.0.is_closed.store(true, Ordering::Relaxed);
    }

    fn channel(&self) -> Channel {
        self.0.channel.clone()
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel())
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    fn batch(&self) -> BatchClient<Channel> {
        BatchClient::new(self.channel()).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// Sends transactions in one message if the member supports that, and one by one otherwise.
    async fn txns(&self, txns: &[Arc<pb::TxnRequest>]) -> Vec<RpcResult<pb::TxnResponse>> {
        let request = TxnsRequest { txns: txns.iter().map(|txn| txn.encode_to_vec().into()).collect() };
        match self.0.txns.exchange(request, |sent| async { self.batch().stream_txns(sent).await }).await {
            Ok(Some(answer)) => answer.results.into_iter().map(Into::into).collect(),
            Ok(None) => Box::pin(Link::Remote(self.clone()).txns_unbatched(txns.to_vec())).await,
            Err(status) => vec![Err(status); txns.len()],
        }
    }

    /// Returns the latest revision, or `None` if the member cannot report it without a read.
    async fn revision(&self) -> RpcResult<Option<u64>> {
        if !self.0.revisions.may_exist() {
            return Ok(None);
        }
        let call = |sent| async { self.batch().revisions(sent).await };
        let answer = self.0.revisions.exchange(RevisionRequest {}, call).await?;
        Ok(answer.map(|answer| answer.revision.max(0) as u64))
    }
}

pub(super) type RpcResult<T> = Result<T, Status>;

impl Link {
    pub(super) async fn range(self, request: pb::RangeRequest) -> RpcResult<pb::RangeResponse> {
        let request = require_leader(request);
        let answer = match self {
            Self::Remote(wire) => wire.kv().range(request).await,
            Self::InProcess(member) => member.range(request).await,
        };
        answer.map(Response::into_inner)
    }

    /// Returns the latest revision. Reads `key` if the member cannot report the revision directly.
    pub(super) async fn revision(self, key: &str) -> RpcResult<u64> {
        if let Self::Remote(wire) = &self
            && let Some(revision) = wire.revision().await?
        {
            return Ok(revision);
        }
        let answer = Box::pin(self.range(wire::range(Range::count(key)))).await?;
        Ok(wire::revision(answer.header.as_ref()))
    }

    pub(super) async fn txn(self, request: Arc<pb::TxnRequest>) -> RpcResult<pb::TxnResponse> {
        let request = require_leader(Arc::unwrap_or_clone(request));
        let answer = match self {
            Self::Remote(wire) => wire.kv().txn(request).await,
            Self::InProcess(member) => member.txn(request).await,
        };
        answer.map(Response::into_inner)
    }

    /// Whether several transactions can share a call. A member in this process and etcd form batches
    /// themselves.
    pub(super) fn takes_batches(&self) -> bool {
        matches!(self, Self::Remote(wire) if wire.0.txns.may_exist())
    }

    /// Runs independent transactions and returns a response for each.
    pub(super) async fn txns(self, txns: Vec<Arc<pb::TxnRequest>>) -> Vec<RpcResult<pb::TxnResponse>> {
        match &self {
            Self::Remote(wire) if wire.0.is_closed.load(Ordering::Relaxed) => {
                vec![Err(ConnectionClosed.into()); txns.len()]
            }
            Self::Remote(wire) if wire.0.txns.may_exist() => {
                let calls = txns.chunks(MAX_TXNS).map(|txns| wire.txns(txns));
                join_all(calls).await.into_iter().flatten().collect()
            }
            _ => Box::pin(self.txns_unbatched(txns)).await,
        }
    }

    /// Runs each transaction in a separate call.
    async fn txns_unbatched(self, txns: Vec<Arc<pb::TxnRequest>>) -> Vec<RpcResult<pb::TxnResponse>> {
        join_all(txns.into_iter().map(|txn| self.clone().txn(txn))).await
    }

    pub(super) async fn compact(self, request: pb::CompactionRequest) -> RpcResult<pb::CompactionResponse> {
        let request = require_leader(request);
        let answer = match self {
            Self::Remote(wire) => wire.kv().compact(request).await,
            Self::InProcess(member) => member.compact(request).await,
        };
        answer.map(Response::into_inner)
    }

    pub(super) async fn lease_grant(
        self,
        request: pb::LeaseGrantRequest,
    ) -> RpcResult<pb::LeaseGrantResponse> {
        let request = require_leader(request);
        let answer = match self {
            Self::Remote(wire) => LeaseClient::new(wire.channel()).lease_grant(request).await,
            Self::InProcess(member) => member.lease_grant(request).await,
        };
        answer.map(Response::into_inner)
    }

    pub(super) async fn lease_revoke(
        self,
        request: pb::LeaseRevokeRequest,
    ) -> RpcResult<pb::LeaseRevokeResponse> {
        let request = require_leader(request);
        let answer = match self {
            Self::Remote(wire) => LeaseClient::new(wire.channel()).lease_revoke(request).await,
            Self::InProcess(member) => member.lease_revoke(request).await,
        };
        answer.map(Response::into_inner)
    }

    /// Renews a lease once and returns its TTL in seconds.
    pub(super) async fn keep_alive(self, id: i64) -> RpcResult<i64> {
        // The request stream has to end: an HTTP/2 stream stays open until both directions are closed.
        let requests = stream::iter([pb::LeaseKeepAliveRequest { id }]);
        let mut answers = match self {
            Self::Remote(wire) => LeaseClient::new(wire.channel())
                .lease_keep_alive(require_leader(requests))
                .await?
                .into_inner()
                .boxed(),
            Self::InProcess(member) => member.open_keep_alive(require_leader(requests.map(Ok).boxed()))?,
        };
        match answers.next().await {
            Some(answer) => Ok(answer?.ttl),
            None => Err(Status::unavailable("the keep-alive was not answered")),
        }
    }

    /// Opens a stream of watches.
    pub(super) async fn watch(self, requests: mpsc::Receiver<pb::WatchRequest>) -> RpcResult<WatchResponses> {
        let requests = ReceiverStream::new(requests);
        match self {
            Self::Remote(wire) => {
                let mut client =
                    WatchClient::new(wire.channel()).max_decoding_message_size(MAX_MESSAGE_BYTES);
                let answers = client.watch(require_leader(requests)).await?.into_inner();
                Ok(answers.map(|answer| answer.map(detach_values)).boxed())
            }
            Self::InProcess(member) => member.open_watch(require_leader(requests.map(Ok).boxed())),
        }
    }
}

/// Copies the values out of the receive buffer. They are kept for a long time and would pin the whole buffer.
fn detach_values(mut answer: pb::WatchResponse) -> pb::WatchResponse {
    for kv in answer.events.iter_mut().filter_map(|event| event.kv.as_mut()) {
        kv.value = wire::detach(&kv.value);
    }
    answer
}

pub(super) fn require_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    request
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::failure::{Failure, classify};
    use futures::TryStreamExt;
    use pb::{
        batch::batch_server::{Batch, BatchServer},
        lease_server::{Lease, LeaseServer},
    };
    use std::sync::atomic::AtomicUsize;
    use tokio_stream::wrappers::TcpListenerStream;
    use tonic::{Streaming, transport::Server};

    /// A lease service that renews leases and reports when a client closes its request stream.
    struct Leases(mpsc::Sender<()>);

    #[tonic::async_trait]
    impl Lease for Leases {
        type LeaseKeepAliveStream = BoxStream<'static, RpcResult<pb::LeaseKeepAliveResponse>>;

        async fn lease_keep_alive(
            &self,
            request: Request<Streaming<pb::LeaseKeepAliveRequest>>,
        ) -> RpcResult<Response<Self::LeaseKeepAliveStream>> {
            let (mut requests, ended) = (request.into_inner(), self.0.clone());
            let id = requests.message().await?.unwrap_or_default().id;
            tokio::spawn(async move {
                while let Ok(Some(_)) = requests.message().await {}
                let _ = ended.send(()).await;
            });
            let renewed = pb::LeaseKeepAliveResponse { id, ttl: 7, ..Default::default() };
            Ok(Response::new(stream::iter([Ok(renewed)]).chain(stream::pending()).boxed()))
        }

        async fn lease_grant(
            &self,
            _: Request<pb::LeaseGrantRequest>,
        ) -> RpcResult<Response<pb::LeaseGrantResponse>> {
            Err(Status::unimplemented(""))
        }

        async fn lease_revoke(
            &self,
            _: Request<pb::LeaseRevokeRequest>,
        ) -> RpcResult<Response<pb::LeaseRevokeResponse>> {
            Err(Status::unimplemented(""))
        }

        async fn lease_time_to_live(
            &self,
            _: Request<pb::LeaseTimeToLiveRequest>,
        ) -> RpcResult<Response<pb::LeaseTimeToLiveResponse>> {
            Err(Status::unimplemented(""))
        }

        async fn lease_leases(
            &self,
            _: Request<pb::LeaseLeasesRequest>,
        ) -> RpcResult<Response<pb::LeaseLeasesResponse>> {
            Err(Status::unimplemented(""))
        }
    }

    /// Answers each transaction with the size of its batch as the revision.
    #[derive(Default)]
    struct Sizes {
        streams: AtomicUsize,
    }

    #[tonic::async_trait]
    impl Batch for Sizes {
        type RevisionsStream = stream::Empty<RpcResult<RevisionResponse>>;
        type StreamTxnsStream = BoxStream<'static, RpcResult<TxnsResponse>>;

        async fn revisions(
            &self,
            _: Request<Streaming<RevisionRequest>>,
        ) -> RpcResult<Response<Self::RevisionsStream>> {
            Err(Status::unimplemented(""))
        }

        async fn txns(&self, _: Request<TxnsRequest>) -> RpcResult<Response<TxnsResponse>> {
            Err(Status::unimplemented(""))
        }

        async fn stream_txns(
            &self,
            request: Request<Streaming<TxnsRequest>>,
        ) -> RpcResult<Response<Self::StreamTxnsStream>> {
            self.streams.fetch_add(1, Ordering::Relaxed);
            let answer = |request: TxnsRequest| {
                let size = request.txns.len();
                let header = Some(pb::ResponseHeader { revision: size as i64, ..Default::default() });
                let result = Ok(pb::TxnResponse { header, ..Default::default() }).into();
                TxnsResponse { results: vec![result; size] }
            };
            Ok(Response::new(request.into_inner().map_ok(answer).boxed()))
        }
    }

    #[tokio::test]
    async fn transactions_go_in_batches_until_their_connection_is_given_up() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let member = Arc::new(Sizes::default());
        let serve = Server::builder().add_service(BatchServer::from_arc(member.clone()));
        tokio::spawn(serve.serve_with_incoming(TcpListenerStream::new(listener)));
        let wire = Remote::from(Channel::from_shared(url).unwrap().connect().await.unwrap());
        let send = |count| Link::Remote(wire.clone()).txns(vec![Arc::default(); count]);
        let sizes: Vec<_> =
            send(35).await.into_iter().map(|answer| answer.unwrap().header.unwrap().revision).collect();
        assert_eq!(sizes, [[32; 32].as_slice(), &[3; 3]].concat());
        let opened = member.streams.load(Ordering::Relaxed);
        assert!(send(2).await.iter().all(Result::is_ok));
        assert_eq!(member.streams.load(Ordering::Relaxed), opened, "a stream is used again");
        wire.close();
        let is_repeated = |answer: &RpcResult<_>| {
            answer
                .as_ref()
                .is_err_and(|status| matches!(classify(status, String::new()), Failure::Refused(_)))
        };
        assert_eq!(send(2).await.iter().map(is_repeated).collect::<Vec<_>>(), [true; 2]);
    }

    #[tokio::test]
    async fn a_renewal_leaves_no_stream_open() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (note, mut ended) = mpsc::channel(1);
        let serve = Server::builder().add_service(LeaseServer::new(Leases(note)));
        tokio::spawn(serve.serve_with_incoming(TcpListenerStream::new(listener)));
        let link = Link::Remote(Channel::from_shared(url).unwrap().connect().await.unwrap().into());
        assert_eq!(link.keep_alive(3).await.unwrap(), 7);
        let ended = tokio::time::timeout(std::time::Duration::from_secs(20), ended.recv()).await;
        assert_eq!(ended, Ok(Some(())), "its requests have not ended");
    }
}
