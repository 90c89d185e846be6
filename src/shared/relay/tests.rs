//! The relay between plain TCP servers whose state the test sets. `tests/binary/relay.rs` has real API servers.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::health::Report;
use super::{Health::*, *};

struct Bench {
    relay: Arc<Relay>,
    endpoint: SocketAddr,
    servers: Vec<TcpListener>,
    drain: CancellationToken,
    accepting: JoinHandle<()>,
}

fn report(status: u16) -> Event {
    Event::Report(Report { status, silent: None })
}

fn server(health: Health) -> Server {
    let mut server = Server::default();
    server.health = health;
    server
}

impl Bench {
    async fn new(healths: &[Health]) -> Self {
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let servers = join_all(healths.iter().map(|_| bind())).await;
        let backend =
            |server: &TcpListener| Backend { name: "m".into(), address: server.local_addr().unwrap() };
        let relay = Relay::new(servers.iter().map(backend).collect());
        relay.servers.send_replace(healths.iter().copied().map(server).collect());
        (0..healths.len()).for_each(|index| drop(tokio::spawn(relay.clone().evict(index))));
        let listener = bind().await;
        let endpoint = listener.local_addr().unwrap();
        let drain = CancellationToken::new();
        let accepting = tokio::spawn({
            let relay = relay.clone();
            let drain = drain.clone();
            async move { forward::accept(&relay, listener.into(), &drain).await }
        });
        Self { relay, endpoint, servers, drain, accepting }
    }

    /// Connects, and sends the byte 1.
    async fn connect(&self) -> TcpStream {
        let mut client = TcpStream::connect(self.endpoint).await.unwrap();
        client.write_u8(1).await.unwrap();
        client
    }

    /// The next connection of a server, after its first byte.
    async fn accept(&self, index: usize) -> TcpStream {
        let (mut server, _) = self.servers[index].accept().await.unwrap();
        assert_eq!(server.read_u8().await.unwrap(), 1);
        server
    }

    /// The client's and the server's end of a connection that the server has answered.
    async fn open(&self, index: usize) -> (TcpStream, TcpStream) {
        let mut client = self.connect().await;
        let mut server = self.accept(index).await;
        assert_connected(&mut server, &mut client).await;
        (client, server)
    }
}

async fn assert_connected(from: &mut TcpStream, to: &mut TcpStream) {
    from.write_u8(2).await.unwrap();
    assert_eq!(to.read_u8().await.unwrap(), 2);
}

#[tokio::test]
async fn ready_servers_take_turns() {
    let bench = Bench::new(&[Down, Ready, Draining, Late, Ready]).await;
    for index in [1, 4, 1] {
        bench.open(index).await;
    }
}

#[tokio::test]
async fn an_unanswered_connection_moves_to_another_server() {
    let bench = Bench::new(&[Ready, Down, Down]).await;
    let mut client = bench.connect().await;
    let _frozen = bench.accept(0).await;
    bench.relay.record(0, Event::Overdue);
    bench.relay.record(1, report(200));
    let killed = bench.accept(1).await;
    bench.relay.record(2, report(200));
    drop(killed);
    assert_connected(&mut bench.accept(2).await, &mut client).await;
}

#[tokio::test]
async fn a_connection_leaves_a_ready_server_that_does_not_take_it() {
    let bench = Bench::new(&[Ready, Ready]).await;
    let mut client = bench.connect().await;
    assert_connected(&mut bench.accept(1).await, &mut client).await;
}

#[tokio::test]
async fn the_only_server_keeps_its_connections_until_another_answers() {
    let bench = Bench::new(&[Ready, Down]).await;
    let (mut client, mut server) = bench.open(0).await;
    for event in [Event::Overdue, report(500), report(404), Event::Refused, Event::Unreachable] {
        bench.relay.record(0, event);
        assert_connected(&mut server, &mut client).await;
    }
    bench.relay.record(1, report(500));
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    assert_eq!(server.read_u8().await.unwrap_err().kind(), std::io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn a_connection_waits_for_a_server_that_restarts() {
    let bench = Bench::new(&[Closing]).await;
    let mut client = bench.connect().await;
    assert!(timeout(Duration::from_millis(100), bench.servers[0].accept()).await.is_err());
    bench.relay.record(0, report(200));
    assert_connected(&mut bench.accept(0).await, &mut client).await;
}

#[tokio::test]
async fn a_client_that_does_not_read_is_dropped_after_its_server_has_reset() {
    let bench = Bench::new(&[Ready]).await;
    let (_client, mut server) = bench.open(0).await;
    while timeout(Duration::from_millis(200), server.write_all(&vec![0; 1 << 16])).await.is_ok() {}
    server.set_zero_linger().unwrap();
    drop(server);
    bench.drain.cancel();
    timeout(Duration::from_secs(60), bench.accepting).await.expect("the connection has ended").unwrap();
}

#[tokio::test]
async fn an_unready_server_keeps_its_connections_until_another_is_ready() {
    let bench = Bench::new(&[Unready, Down]).await;
    let (mut client, _server) = bench.open(0).await;
    assert!(timeout(2 * UNREADY_GRACE, client.read_u8()).await.is_err());
    bench.relay.record(1, report(200));
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test]
async fn the_end_of_one_direction_is_passed_on_and_the_other_goes_on() {
    let bench = Bench::new(&[Ready]).await;
    let (mut client, mut server) = bench.open(0).await;
    client.shutdown().await.unwrap();
    assert_eq!(server.read(&mut [0]).await.unwrap(), 0);
    tokio::time::sleep(Duration::from_secs(6)).await;
    assert_connected(&mut server, &mut client).await;
}

#[tokio::test]
async fn a_draining_relay_ends_with_its_last_connection() {
    let bench = Bench::new(&[Ready]).await;
    let (mut client, mut server) = bench.open(0).await;
    bench.drain.cancel();
    assert_connected(&mut client, &mut server).await;
    assert!(TcpStream::connect(bench.endpoint).await.is_err());
    assert!(!bench.accepting.is_finished());
    drop((client, server));
    bench.accepting.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn without_an_open_port_a_connection_is_closed() {
    let bench = Bench::new(&[Down, Down]).await;
    assert!(bench.connect().await.read_u8().await.is_err());
}

#[test]
fn only_the_servers_in_the_best_state_are_candidates() {
    let check = |healths: &[Health], failed: &[usize], expect: &[usize]| {
        let servers = Vec::from_iter(healths.iter().copied().map(server));
        assert_eq!(health::candidates(&servers, failed), expect, "{healths:?} {failed:?}");
    };
    check(&[Ready, Late, Ready], &[], &[0, 2]);
    check(&[Ready, Late, Draining], &[0], &[1]);
    check(&[Unready, Draining, Down], &[], &[1]);
    check(&[Unready, Unready, Down], &[], &[0, 1]);
    check(&[Unready, Unknown], &[], &[]);
    check(&[Ready, Unknown], &[], &[0]);
    check(&[Ready, Down], &[0], &[]);
}

#[test]
fn events_change_the_health() {
    let failed = || Event::Failed(String::new());
    for (before, event, expect) in [
        (Down, report(200), (Ready, 0)),
        (Ready, report(404), (Draining, 0)),
        (Ready, report(500), (Unready, 0)),
        (Ready, failed(), (Unready, 0)),
        (Unready, Event::Outdone, (Unready, 1)),
        (Ready, Event::Refused, (Down, 0)),
        (Down, Event::Refused, (Down, 0)),
        (Draining, Event::Refused, (Closing, 0)),
        (Closing, failed(), (Unready, 0)),
        (Draining, failed(), (Draining, 0)),
        (Draining, Event::Unreachable, (Down, 0)),
        (Ready, Event::Overdue, (Late, 0)),
        (Down, Event::Overdue, (Down, 0)),
        (Late, Event::Frozen, (Down, 0)),
        (Late, Event::TimedOut, (Unready, 0)),
        (Down, Event::TimedOut, (Down, 0)),
    ] {
        let after = server(before).after(&event);
        assert_eq!((after.health, after.mark_downs), expect, "{before:?} {event:?}");
    }
}
