//! The request handler, which connects the DNS library to the lookups in `answer`.
//!
//! Invariants: queries get SERVFAIL until the informers have synced, so an existing name never gets NXDOMAIN.
//! Queries for names outside the cluster are forwarded or refused.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use hickory_server::net::runtime::Time;
use hickory_server::proto::op::{
    Edns, Header, HeaderCounts, Message, MessageType, Metadata, OpCode, ResponseCode,
};
use hickory_server::proto::rr::{DNSClass, RData, Record, RecordType};
use hickory_server::proto::serialize::binary::BinEncoder;
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponseBuilder;
use parking_lot::RwLock;

use crate::answer::{Answer, Question, answer, authority};
use crate::forward::Forwarder;
use crate::index::Index;
pub(crate) use crate::metrics::Metrics;

/// Maximum size of a UDP reply; it avoids IP fragmentation on any network.
const MAX_UDP_PAYLOAD: u16 = 1232;

/// The state from which queries are answered; cheap to clone.
#[derive(Clone)]
pub(crate) struct Handler {
    pub(crate) index: Arc<RwLock<Index>>,
    pub(crate) synced: Arc<AtomicBool>,
    pub(crate) domain: Arc<str>,
    pub(crate) forward: Arc<Forwarder>,
    pub(crate) metrics: Metrics,
}

/// The response code and records of a response.
#[derive(Debug, Default)]
struct Reply {
    code: Option<ResponseCode>,
    authoritative: bool,
    truncated: bool,
    /// The AD bit: the upstream resolver has validated the records with DNSSEC.
    authentic: bool,
    records: Vec<Record>,
    authorities: Vec<Record>,
    soa: Option<Record>,
    additional: Vec<Record>,
}

impl Reply {
    fn error(code: ResponseCode) -> Self {
        Self { code: Some(code), ..Self::default() }
    }

    fn code(&self) -> ResponseCode {
        self.code.unwrap_or(ResponseCode::NoError)
    }
}

impl Handler {
    async fn reply(&self, request: &Request) -> Reply {
        if request.metadata.op_code != OpCode::Query || request.metadata.message_type != MessageType::Query {
            return Reply::error(ResponseCode::NotImp);
        }
        let Ok(info) = request.request_info() else { return Reply::error(ResponseCode::FormErr) };
        let query = info.query;
        if query.query_class() != DNSClass::IN {
            return Reply::error(ResponseCode::Refused);
        }
        if !self.synced.load(Ordering::Acquire) {
            return Reply::error(ResponseCode::ServFail);
        }
        let question = Question { name: query.original().name().clone(), kind: query.query_type() };
        let found = {
            let index = self.index.read();
            answer(&index, &self.domain, &question)
        };
        self.to_reply(found, request, &question).await
    }

    async fn to_reply(&self, answer: Answer, request: &Request, question: &Question) -> Reply {
        match answer {
            Answer::Found { mut records, additional } => {
                rotate(&mut records);
                self.resolve_external_cname(&mut records, question.kind).await;
                Reply { authoritative: true, records, additional, ..Reply::default() }
            }
            Answer::NoData => Reply { authoritative: true, soa: authority(&self.domain), ..Reply::default() },
            Answer::NoName => Reply {
                code: Some(ResponseCode::NXDomain),
                authoritative: true,
                soa: authority(&self.domain),
                ..Reply::default()
            },
            Answer::Foreign if !self.forward.covers(&question.name) => Reply::error(ResponseCode::Refused),
            Answer::Foreign => self.forward_query(request).await,
        }
    }

    async fn forward_query(&self, request: &Request) -> Reply {
        self.metrics.forwarded.inc();
        let over_tcp = request.protocol() == hickory_server::net::xfer::Protocol::Tcp;
        let Some(reply) = self.forward.query(request.as_slice(), over_tcp).await else {
            return Reply::error(ResponseCode::ServFail);
        };
        Reply {
            code: Some(reply.metadata.response_code),
            authoritative: false,
            truncated: reply.metadata.truncation,
            authentic: reply.metadata.authentic_data,
            records: reply.answers,
            authorities: reply.authorities,
            soa: None,
            additional: reply.additionals,
        }
    }

    /// Adds the addresses of a CNAME target outside the cluster, because stub resolvers do not follow CNAMEs.
    async fn resolve_external_cname(&self, records: &mut Vec<Record>, kind: RecordType) {
        let Some(Record { data: RData::CNAME(target), .. }) = records.last() else { return };
        let question = Question { name: target.0.clone(), kind };
        let is_foreign = answer(&self.index.read(), &self.domain, &question) == Answer::Foreign;
        if kind == RecordType::CNAME || !is_foreign {
            return;
        }
        let mut message = Message::query();
        message.metadata.recursion_desired = true;
        message.add_query(hickory_server::proto::op::Query::query(question.name, kind));
        let Ok(bytes) = message.to_vec() else { return };
        let mut reply = self.forward.query(&bytes, false).await;
        if reply.as_ref().is_some_and(|reply| reply.metadata.truncation) {
            reply = self.forward.query(&bytes, true).await.or(reply);
        }
        records.extend(reply.into_iter().flat_map(|reply| reply.answers));
    }
}

/// Varies the order of address records, to spread clients that use the first one. CNAME records stay first.
fn rotate(records: &mut [Record]) {
    let first =
        records.iter().position(|r| matches!(r.data, RData::A(_) | RData::AAAA(_))).unwrap_or(records.len());
    let addresses = &mut records[first..];
    if addresses.len() > 1 {
        addresses.rotate_left(rand::random_range(0..addresses.len()));
    }
}

#[async_trait::async_trait]
impl RequestHandler for Handler {
    async fn handle_request<R: ResponseHandler, T: Time>(
        &self,
        request: &Request,
        mut sender: R,
    ) -> ResponseInfo {
        let started = Instant::now();
        let reply = self.reply(request).await;
        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.response_code = reply.code();
        metadata.authoritative = reply.authoritative;
        metadata.truncation = reply.truncated;
        // Only a client that sets AD or DO expects the AD bit (RFC 6840, section 5.8).
        let dnssec_ok = request.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok);
        metadata.authentic_data = reply.authentic && (request.metadata.authentic_data || dnssec_ok);
        metadata.recursion_available = !self.forward.is_empty();
        let mut edns = Edns::new();
        edns.set_dnssec_ok(dnssec_ok);
        edns.set_max_payload(request.max_payload().clamp(512, MAX_UDP_PAYLOAD));
        let response = || {
            let mut builder = MessageResponseBuilder::from_message_request(request);
            if request.edns.is_some() {
                builder.edns(&edns);
            }
            builder.build(metadata, &reply.records, &reply.authorities, &reply.soa, &reply.additional)
        };
        // The library does not report the size of what it sends.
        let mut encoded = Vec::with_capacity(512);
        _ = response().destructive_emit(&mut BinEncoder::new(&mut encoded));
        self.metrics.record_response(request, reply.code(), encoded.len(), started.elapsed());
        match sender.send_response(response()).await {
            Ok(info) => info,
            Err(error) => {
                tracing::debug!(%error, "could not send a reply");
                ResponseInfo::from(Header { metadata, counts: HeaderCounts::default() })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;
    use std::sync::Arc;
    use std::sync::atomic::AtomicBool;
    use std::time::Duration;

    use hickory_server::Server;
    use hickory_server::proto::op::{Edns, Message, MessageType, Query, ResponseCode};
    use hickory_server::proto::rr::{Name, RData, Record, RecordType, rdata::A};
    use prometheus_client::registry::Registry;
    use serde_json::json;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream, UdpSocket};

    use super::{Handler, Metrics};
    use crate::cache::Cache;
    use crate::forward::Forwarder;
    use crate::index::Index;

    fn handler(domain: &str, forward: &[(&str, &[SocketAddr])], synced: bool) -> Handler {
        let mut index = Index::default();
        let addresses: Vec<String> = (1..=60).map(|i| format!("10.96.1.{i}")).collect();
        for (name, ips) in [("web", &addresses[..1]), ("big", &addresses[..])] {
            let service = json!({"spec": {"clusterIPs": ips, "ports": [{"port": 80}]}});
            index.service("shop", name, Some(Arc::new(serde_json::from_value(service).unwrap())));
        }
        for (name, target) in [
            ("alias", "web.shop.svc.other.org"),
            ("chain", "alias.shop.svc.cluster.local"),
            ("inside", "none.shop.svc.cluster.local"),
        ] {
            let alias = json!({"spec": {"type": "ExternalName", "externalName": target}});
            index.service("shop", name, Some(Arc::new(serde_json::from_value(alias).unwrap())));
        }
        let domains =
            forward.iter().map(|(name, all)| (Name::from_ascii(name).unwrap(), all.to_vec())).collect();
        let cache = Cache::new(Duration::from_secs(30), &mut Registry::default());
        Handler {
            index: Arc::new(index.into()),
            synced: Arc::new(AtomicBool::new(synced)),
            domain: domain.into(),
            forward: Arc::new(Forwarder::new(&domains, cache)),
            metrics: Metrics::new(&mut Registry::default()),
        }
    }

    /// A server on a loopback port, by UDP and TCP.
    async fn serve(handler: Handler) -> (Server<Handler>, SocketAddr) {
        let mut server = Server::new(handler.clone());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        server.register_socket(UdpSocket::bind(address).await.unwrap());
        tokio::spawn(crate::tcp::serve(listener.into(), handler));
        (server, address)
    }

    fn question(name: &str, kind: RecordType) -> Vec<u8> {
        let mut message = Message::query();
        message.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
        message.to_vec().unwrap()
    }

    async fn ask(server: SocketAddr, name: &str) -> Message {
        send(server, &question(name, RecordType::A)).await
    }

    async fn send(server: SocketAddr, query: &[u8]) -> Message {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.send_to(query, server).await.unwrap();
        let mut buffer = [0; 4096];
        let received = tokio::time::timeout(Duration::from_secs(5), socket.recv(&mut buffer)).await;
        let length = received.expect("an answer in time").unwrap();
        Message::from_vec(&buffer[..length]).unwrap()
    }

    async fn ask_by_tcp(server: SocketAddr, name: &str) -> Message {
        let mut stream = TcpStream::connect(server).await.unwrap();
        let question = question(name, RecordType::A);
        stream.write_u16(u16::try_from(question.len()).unwrap()).await.unwrap();
        stream.write_all(&question).await.unwrap();
        let mut reply = vec![0; usize::from(stream.read_u16().await.unwrap())];
        stream.read_exact(&mut reply).await.unwrap();
        Message::from_vec(&reply).unwrap()
    }

    #[tokio::test]
    async fn answers_travel_by_udp_and_tcp() {
        let (_server, address) = serve(handler("cluster.local", &[], true)).await;
        let web = ask(address, "web.shop.svc.cluster.local.").await;
        assert_eq!((web.answers.len(), web.metadata.authoritative), (1, true));
        let none = ask(address, "none.shop.svc.cluster.local.").await;
        assert_eq!((none.metadata.response_code, none.authorities.len()), (ResponseCode::NXDomain, 1));
        assert_eq!(ask(address, "example.org.").await.metadata.response_code, ResponseCode::Refused);
        assert!(ask(address, "big.shop.svc.cluster.local.").await.metadata.truncation);
        let big = ask_by_tcp(address, "big.shop.svc.cluster.local.").await;
        assert_eq!((big.answers.len(), big.metadata.truncation), (60, false));
    }

    #[tokio::test]
    async fn queries_get_servfail_until_caches_are_synced() {
        let (_server, address) = serve(handler("cluster.local", &[], false)).await;
        let early = ask(address, "web.shop.svc.cluster.local.").await;
        assert_eq!(early.metadata.response_code, ResponseCode::ServFail);
    }

    #[tokio::test]
    async fn names_outside_the_cluster_domain_are_forwarded() {
        let (_upstream, other) = serve(handler("other.org", &[], true)).await;
        let (_server, address) = serve(handler("cluster.local", &[(".", &[other])], true)).await;
        let foreign = ask(address, "web.shop.svc.other.org.").await;
        assert_eq!((foreign.answers.len(), foreign.metadata.recursion_available), (1, true));
        let missing = ask(address, "none.shop.svc.other.org.").await;
        assert_eq!(missing.metadata.response_code, ResponseCode::NXDomain);
        let alias = ask(address, "alias.shop.svc.cluster.local.").await;
        assert_eq!(alias.answers.len(), 2, "an alias comes with its addresses: {:?}", alias.answers);
        assert_eq!(ask(address, "chain.shop.svc.cluster.local.").await.answers.len(), 3);
    }

    #[tokio::test]
    async fn a_domain_has_its_own_resolvers() {
        let (_corp, corp) = serve(handler("corp.org", &[], true)).await;
        let (_lab, lab) = serve(handler("lab.corp.org", &[], true)).await;
        let (_server, address) =
            serve(handler("cluster.local", &[("corp.org.", &[corp]), ("lab.corp.org.", &[lab])], true)).await;
        for name in ["web.shop.svc.corp.org.", "web.shop.svc.LAB.corp.org."] {
            assert_eq!(ask(address, name).await.answers.len(), 1, "{name}");
        }
        assert_eq!(ask(address, "notcorp.org.").await.metadata.response_code, ResponseCode::Refused);
    }

    #[tokio::test]
    async fn a_silent_resolver_does_not_fail_a_query() {
        let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let (_upstream, other) = serve(handler("other.org", &[], true)).await;
        let resolvers = [silent.local_addr().unwrap(), other];
        let (_server, address) = serve(handler("cluster.local", &[(".", &resolvers)], true)).await;
        // An alias of a cluster name is not forwarded at all.
        for name in ["inside.shop.svc.cluster.local.", "web.shop.svc.other.org.", "big.shop.svc.other.org."] {
            assert!(!ask(address, name).await.answers.is_empty(), "{name}");
        }
        silent.set_nonblocking(true).unwrap();
        let mut buffer = [0; 512];
        let length = silent.recv(&mut buffer).unwrap();
        assert_eq!(
            Message::from_vec(&buffer[..length]).unwrap().queries[0].name().to_ascii(),
            "web.shop.svc.other.org."
        );
    }

    #[tokio::test]
    async fn replies_come_from_the_cache() {
        let upstream = handler("other.org", &[], true);
        let index = upstream.index.clone();
        let (_upstream, other) = serve(upstream).await;
        let (_server, address) = serve(handler("cluster.local", &[(".", &[other])], true)).await;
        // The first reply is truncated, so it must not be the one that is kept.
        assert!(ask(address, "big.shop.svc.other.org.").await.metadata.truncation);
        assert_eq!(ask_by_tcp(address, "big.shop.svc.other.org.").await.answers.len(), 60);
        index.write().service("shop", "big", None);
        assert_eq!(ask_by_tcp(address, "big.shop.svc.other.org.").await.answers.len(), 60);
        assert!(ask(address, "big.shop.svc.other.org.").await.metadata.truncation);
    }

    /// A server that forwards to a resolver which answers with `addresses` records, and sets AD if the query has AD or EDNS.
    /// `alter` gets the number of each query and its reply, and returns the datagram to send.
    async fn forwarding(
        alter: fn(usize, Vec<u8>) -> Option<Vec<u8>>,
        addresses: u16,
    ) -> (Server<Handler>, SocketAddr) {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let resolver = socket.local_addr().unwrap();
        tokio::spawn(async move {
            for number in 0..10 {
                let mut buffer = [0; 512];
                let (length, client) = socket.recv_from(&mut buffer).await.unwrap();
                let mut reply = Message::from_vec(&buffer[..length]).unwrap();
                reply.metadata.message_type = MessageType::Response;
                reply.metadata.authentic_data |= reply.edns.is_some();
                let name = reply.queries[0].name().clone();
                let record = |i| Record::from_rdata(name.clone(), 30, RData::A(A(u32::from(i).into())));
                reply.answers = (0..addresses).map(record).collect();
                if let Some(datagram) = alter(number, reply.to_vec().unwrap()) {
                    socket.send_to(&datagram, client).await.unwrap();
                }
            }
        });
        serve(handler("cluster.local", &[(".", &[resolver])], true)).await
    }

    #[tokio::test]
    async fn a_reply_that_was_cut_inside_a_record_arrives_as_truncated() {
        let cut = |_, mut reply: Vec<u8>| {
            reply.truncate(500);
            reply[2] |= 0x02;
            Some(reply)
        };
        // The second reply is larger than the forwarder's buffer.
        for (_server, address) in [forwarding(cut, 40).await, forwarding(|_, reply| Some(reply), 900).await] {
            let reply = ask(address, "example.org.").await;
            let seen = (reply.metadata.response_code, reply.metadata.truncation, reply.answers.len());
            assert_eq!(seen, (ResponseCode::NoError, true, 0));
        }
        let (_server, address) = forwarding(|_, reply| Some(reply[..500].to_vec()), 40).await;
        assert_eq!(
            ask(address, "example.org.").await.metadata.response_code,
            ResponseCode::ServFail,
            "without TC"
        );
    }

    #[tokio::test]
    async fn one_lost_packet_does_not_fail_a_query() {
        let (_server, address) = forwarding(|number, reply| (number > 0).then_some(reply), 1).await;
        assert_eq!(ask(address, "example.org.").await.answers.len(), 1);
    }

    #[tokio::test]
    async fn the_ad_bit_reaches_the_clients_that_ask_for_it() {
        let (_server, address) = forwarding(|_, reply| Some(reply), 1).await;
        let check = async |name: &str, ad: bool, dnssec_ok: Option<bool>, expect: bool| {
            let mut query = Message::from_vec(&question(name, RecordType::A)).unwrap();
            query.metadata.authentic_data = ad;
            query.edns = dnssec_ok.map(|ok| Edns::new().set_dnssec_ok(ok).clone());
            let reply = send(address, &query.to_vec().unwrap()).await;
            assert_eq!(reply.metadata.authentic_data, expect, "{name} {ad} {dnssec_ok:?}");
            assert_eq!(reply.edns.map(|edns| edns.flags().dnssec_ok), dnssec_ok);
        };
        // The second round comes from the cache.
        for _ in 0..2 {
            check("example.org.", false, None, false).await;
            check("example.org.", true, None, true).await;
            check("example.org.", false, Some(true), true).await;
            check("example.com.", false, Some(false), false).await;
            check("web.shop.svc.cluster.local.", true, Some(true), false).await;
        }
    }
}
