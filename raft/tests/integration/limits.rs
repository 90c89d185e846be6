//! Limits on clients: bad input gets etcd's errors, clients without a trusted certificate are refused, and
//! memory stays bounded when clients stop reading.

mod batch;
mod memory;

use crate::{
    harness::{EXCLUSIVE, write_certificates},
    standalone::Standalone,
};
use etcd::pb::{
    self,
    health::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient},
    kv_client::KvClient,
    maintenance_client::MaintenanceClient,
    watch_client::WatchClient,
    watch_request::RequestUnion,
};
use rand::{Rng, SeedableRng, rngs::SmallRng};
use std::time::{Duration, Instant};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::mpsc,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{
    Code, Status, Streaming,
    transport::{Certificate, Channel, ClientTlsConfig, Identity},
};

const MIB: usize = 1 << 20;

/// A member, with certificates of the CAs `ours` and `foreign` in its folder.
struct Store {
    member: Standalone,
    _exclusive: tokio::sync::MutexGuard<'static, ()>,
}

impl Store {
    /// Starts a member; `{}` in the flags is its folder.
    async fn start(scheme: &str, flags: &str) -> Self {
        let exclusive = EXCLUSIVE.lock().await;
        let folder = tempfile::tempdir().unwrap();
        for name in ["ours", "foreign"] {
            write_certificates(folder.path(), name);
        }
        let member = Standalone::start(folder, scheme, flags);
        let begun = Instant::now();
        while tokio::net::TcpStream::connect(("127.0.0.1", member.port)).await.is_err() {
            assert!(begun.elapsed() < Duration::from_secs(30), "the member does not listen");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Self { member, _exclusive: exclusive }
    }

    fn channel(&self) -> Channel {
        Channel::from_shared(format!("http://127.0.0.1:{}", self.member.port)).unwrap().connect_lazy()
    }

    async fn tls(&self, who: Option<&str>) -> Result<(), Box<dyn std::error::Error>> {
        let read = |name: &str| std::fs::read(self.member.folder.path().join(name)).unwrap();
        let mut tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(read("ours.ca")));
        if let Some(who) = who {
            tls = tls.identity(Identity::from_pem(read(&format!("{who}.crt")), read(&format!("{who}.key"))));
        }
        let channel =
            Channel::from_shared(format!("https://localhost:{}", self.member.port))?.tls_config(tls)?;
        let mut kv = KvClient::new(channel.connect().await?);
        kv.range(pb::RangeRequest { key: "k".into(), ..Default::default() }).await?;
        Ok(())
    }
}

/// A put with an incompressible value, so that its size is the same in memory and on disk.
fn put(key: &str, bytes: usize) -> pb::PutRequest {
    // `SmallRng`, because the default generator takes minutes in a debug build.
    let mut value = vec![0; bytes];
    SmallRng::seed_from_u64(rand::random()).fill_bytes(&mut value);
    pb::PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() }
}

fn check<T: std::fmt::Debug>(asked: Result<T, Status>, code: Code, text: &str) {
    let error = asked.unwrap_err();
    assert_eq!((error.code(), error.message()), (code, text));
}

#[tokio::test(flavor = "multi_thread")]
async fn oversized_requests_are_rejected_with_etcd_errors() {
    let store = Store::start("http", "").await;
    let mut kv = KvClient::new(store.channel());
    let too_large = "etcdserver: request is too large";
    kv.put(put("k", 1536 * 1024 - 100)).await.unwrap();
    check(kv.put(put("k", 1536 * 1024)).await, Code::InvalidArgument, too_large);
    let mut puts = Vec::new();
    for number in 0..4 {
        let request = pb::request_op::Request::RequestPut(put(&number.to_string(), MIB / 2));
        puts.push(pb::RequestOp { request: Some(request) });
    }
    puts.truncate(3);
    let txn = pb::TxnRequest { success: puts, ..Default::default() };
    check(kv.txn(txn).await, Code::InvalidArgument, too_large);
    let key = vec![b'k'; 1600 * 1024];
    let delete = pb::DeleteRangeRequest { key: key.into(), ..Default::default() };
    check(kv.delete_range(delete).await, Code::InvalidArgument, too_large);
    let request = put("k", 3 * MIB);
    let size = prost::Message::encoded_len(&request);
    let text = format!("grpc: received message larger than max ({size} vs. 2097152)");
    check(kv.put(request).await, Code::ResourceExhausted, &text);
    kv.put(put("k", 10)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_input_closes_only_its_own_connection() {
    let store = Store::start("http", "").await;
    let mut kv = KvClient::new(store.channel());
    kv.put(put("k", 10)).await.unwrap();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    let frame = |bytes: &[u8]| [preface.as_slice(), bytes].concat();
    let garbage: [Vec<u8>; 6] = [
        vec![0xff; 100_000],
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
        // A TLS client's hello, on a port without TLS.
        vec![22, 3, 1, 0, 5, 1, 0, 0, 1, 3],
        // A frame of maximum length, a frame of unknown type, and invalid headers.
        frame(&[0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1]),
        frame(&[0, 0, 4, 0xee, 0xff, 0x7f, 0xff, 0xff, 0xff, 1, 2, 3, 4, 0xff, 0xff]),
        frame(&[0, 0, 3, 1, 4, 0, 0, 0, 1, 0xff, 0xff, 0xff]),
    ];
    for bytes in garbage {
        let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", store.member.port)).await.unwrap();
        // The other side may have closed before all was written.
        let _ = stream.write_all(&bytes).await;
        let _ = stream.shutdown().await;
        let mut said = Vec::new();
        let ended = tokio::time::timeout(Duration::from_secs(20), stream.read_to_end(&mut said)).await;
        assert!(ended.is_ok(), "a connection stays open after {:?}", &bytes[..bytes.len().min(40)]);
    }
    kv.put(put("k", 10)).await.unwrap();
    // An invalid message on a valid connection.
    let mut client = tonic::client::Grpc::new(store.channel());
    client.ready().await.unwrap();
    let path = http::uri::PathAndQuery::from_static("/etcdserverpb.KV/Put");
    // This message's first field is a number, where a put has bytes.
    let codec = tonic_prost::ProstCodec::<pb::LeaseRevokeRequest, pb::PutResponse>::default();
    let request = tonic::Request::new(pb::LeaseRevokeRequest { id: 7 });
    let refused = client.unary(request, path, codec).await.unwrap_err();
    assert!(refused.message().contains("failed to decode"), "{refused:?}");
    let path = http::uri::PathAndQuery::from_static("/etcdserverpb.KV/Nonsense");
    let codec = tonic_prost::ProstCodec::<pb::PutRequest, pb::PutResponse>::default();
    client.ready().await.unwrap();
    let unknown = client.unary(tonic::Request::new(put("k", 1)), path, codec).await;
    assert_eq!(unknown.unwrap_err().code(), Code::Unimplemented);
}

/// Kubernetes' scripts probe the store this way.
#[tokio::test(flavor = "multi_thread")]
async fn the_client_port_serves_health_version_and_metrics_over_http1() {
    let store = Store::start("http", "").await;
    KvClient::new(store.channel()).put(put("k", 10)).await.unwrap();
    let get = async |path: &str| {
        let mut stream = tokio::net::TcpStream::connect(("127.0.0.1", store.member.port)).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut said = String::new();
        stream.read_to_string(&mut said).await.unwrap();
        said
    };
    for (path, status, text) in [
        ("/health", "200 OK", r#"{"health":"true","reason":""}"#),
        ("/health?exclude=NOSPACE&serializable=true", "200 OK", r#"{"health":"true","reason":""}"#),
        ("/livez", "200 OK", "ok"),
        ("/readyz", "200 OK", "ok"),
        ("/version", "200 OK", r#""etcdserver":"3."#),
        ("/metrics", "200 OK", "etcd_server_has_leader 1"),
        ("/v2/keys", "404 Not Found", ""),
    ] {
        let said = get(path).await;
        assert!(said.starts_with(&format!("HTTP/1.1 {status}")) && said.contains(text), "{path}: {said}");
    }
}

/// Load balancers use the health service, and operators compare members by hash.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_reports_its_health_and_a_hash_of_its_data() {
    let store = Store::start("http", "").await;
    let mut kv = KvClient::new(store.channel());
    let mut maintenance = MaintenanceClient::new(store.channel());
    let mut hash = async || maintenance.hash(pb::HashRequest {}).await.unwrap().into_inner().hash;
    kv.put(put("k", 10)).await.unwrap();
    let first = hash().await;
    assert_eq!(hash().await, first);
    kv.put(put("k", 10)).await.unwrap();
    assert_ne!(hash().await, first);
    let mut health = HealthClient::new(store.channel());
    let said = health.check(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(said.status(), ServingStatus::Serving);
    let mut told = health.watch(HealthCheckRequest::default()).await.unwrap().into_inner();
    assert_eq!(told.message().await.unwrap().unwrap().status(), ServingStatus::Serving);
    let unknown = health.check(HealthCheckRequest { service: "nonsense".into() }).await;
    assert_eq!(unknown.unwrap_err().code(), Code::NotFound);
}

/// A revision can exceed a client's message limit: one small deletion yields many events with previous
/// values.
#[tokio::test(flavor = "multi_thread")]
async fn a_large_revision_comes_in_fragments() {
    let store = Store::start("http", "").await;
    let mut kv = KvClient::new(store.channel());
    for number in 10..30 {
        kv.put(put(&format!("k{number}"), MIB / 2)).await.unwrap();
    }
    let create = |fragment| pb::WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        filters: vec![pb::watch_create_request::FilterType::Noput.into()],
        prev_kv: true,
        fragment,
        ..Default::default()
    };
    let (_whole_requests, mut whole) = open(&store, &create(false)).await;
    let (_requests, mut parts) = open(&store, &create(true)).await;
    let all = pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: false };
    let revision = kv.delete_range(all).await.unwrap().into_inner().header.unwrap().revision;
    let error = whole.message().await.unwrap_err();
    assert_eq!(error.code(), Code::OutOfRange, "10 MiB at once: {error}");
    let (mut seen, mut responses) = (Vec::new(), 0);
    loop {
        let part = parts.message().await.unwrap().unwrap();
        responses += 1;
        seen.extend(part.events);
        if !part.fragment {
            break;
        }
    }
    assert!(responses > 5, "{responses}");
    let keys = seen.iter().map(|event| {
        let (kv, former) = (event.kv.as_ref().unwrap(), event.prev_kv.as_ref().unwrap());
        assert_eq!((kv.mod_revision, former.value.len()), (revision, MIB / 2));
        String::from_utf8(kv.key.to_vec()).unwrap()
    });
    assert!(keys.eq((10..30).map(|number| format!("k{number}"))));
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_watchers_get_progress_notifications_on_request() {
    let store = Store::start("http", "--watch-progress-notify-interval=200ms").await;
    let create = |progress_notify| pb::WatchCreateRequest {
        key: "quiet".into(),
        progress_notify,
        ..Default::default()
    };
    let (_requests, mut told) = open(&store, &create(true)).await;
    let (_other_requests, mut untold) = open(&store, &create(false)).await;
    let put = KvClient::new(store.channel()).put(put("k", 1)).await.unwrap().into_inner();
    let revision = put.header.unwrap().revision;
    loop {
        let said = tokio::time::timeout(Duration::from_secs(20), told.message()).await;
        let said = said.expect("a progress notification").unwrap().unwrap();
        assert!(said.events.is_empty() && !said.canceled, "{said:?}");
        if said.header.unwrap().revision == revision {
            break;
        }
    }
    let silent = tokio::time::timeout(Duration::from_millis(500), untold.message()).await;
    assert!(silent.is_err(), "progress was not requested: {silent:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_corrupt_alarm_blocks_writes() {
    let store = Store::start("http", "").await;
    let (mut kv, mut maintenance) = (KvClient::new(store.channel()), MaintenanceClient::new(store.channel()));
    kv.put(put("k", 10)).await.unwrap();
    let alarm = |action: pb::alarm_request::AlarmAction| pb::AlarmRequest {
        action: action.into(),
        member_id: 7,
        alarm: pb::AlarmType::Corrupt.into(),
    };
    maintenance.alarm(alarm(pb::alarm_request::AlarmAction::Activate)).await.unwrap();
    check(kv.put(put("k", 10)).await, Code::DataLoss, "etcdserver: corrupt cluster");
    let found = kv.range(pb::RangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    assert_eq!(found.into_inner().count, 1);
    maintenance.alarm(alarm(pb::alarm_request::AlarmAction::Deactivate)).await.unwrap();
    kv.put(put("k", 10)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_without_a_trusted_certificate_are_rejected() {
    let flags = "--cert-file {}/ours.crt --key-file {}/ours.key --trusted-ca-file {}/ours.ca \
                 --client-cert-auth --advertise-client-urls https://localhost:1";
    let store = Store::start("https", flags).await;
    store.tls(Some("ours")).await.unwrap();
    store.tls(None).await.unwrap_err();
    store.tls(Some("foreign")).await.unwrap_err();
    let plain = KvClient::new(store.channel()).put(put("k", 1)).await;
    assert!(plain.is_err());
    store.tls(Some("ours")).await.unwrap();
}

type Watching = (mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>);

fn creation(create: &pb::WatchCreateRequest) -> pb::WatchRequest {
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create.clone())) }
}

/// A stream with a watch.
async fn open(store: &Store, create: &pb::WatchCreateRequest) -> Watching {
    let (requests, queue) = mpsc::channel(4);
    requests.send(creation(create)).await.unwrap();
    let responses = WatchClient::new(store.channel()).watch(ReceiverStream::new(queue)).await;
    let mut responses = responses.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    (requests, responses)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_gets_no_progress_notification_before_its_start_revision() {
    let store = Store::start("http", "").await;
    let create = pb::WatchCreateRequest { key: "k".into(), start_revision: 50, ..Default::default() };
    let (requests, mut responses) = open(&store, &create).await;
    requests.send(creation(&pb::WatchCreateRequest { start_revision: -1, ..create })).await.unwrap();
    let refused = responses.message().await.unwrap().unwrap();
    assert!(refused.canceled && refused.cancel_reason.ends_with("has been compacted"), "{refused:?}");
    let progress = Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    requests.send(pb::WatchRequest { request_union: progress }).await.unwrap();
    let early = tokio::time::timeout(Duration::from_millis(300), responses.message()).await;
    assert!(early.is_err(), "it begins at 50: {early:?}");
}
