//! The relay between plain TCP servers whose health the test sets. `tests/binary/dev.rs` has real API servers.

use http::StatusCode;
use tokio::net::{TcpListener, TcpStream};

use super::health::Outcome;
use super::{Health::*, *};

struct Bench {
    relay: Arc<Relay>,
    endpoint: SocketAddr,
    servers: Vec<TcpListener>,
}

impl Bench {
    async fn new(healths: &[Health]) -> Self {
        let bind = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let servers = futures::future::join_all(healths.iter().map(|_| bind())).await;
        let relay = Relay::new(servers.iter().map(|server| server.local_addr().unwrap()).collect());
        let listener = bind().await;
        let bench = Self { relay: relay.clone(), endpoint: listener.local_addr().unwrap(), servers };
        healths.iter().enumerate().for_each(|(index, health)| bench.set(index, *health));
        tokio::spawn(relay.accept(listener.into()));
        bench
    }

    fn set(&self, index: usize, health: Health) {
        self.relay.update(index, |_| Server { health, silent: None });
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
}

async fn assert_connected(server: &mut TcpStream, client: &mut TcpStream) {
    server.write_u8(2).await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), 2);
}

#[tokio::test]
async fn ready_servers_take_turns() {
    let bench = Bench::new(&[Down, Ready, Draining, Late, Ready]).await;
    for index in [1, 4, 1] {
        let mut client = bench.connect().await;
        assert_connected(&mut bench.accept(index).await, &mut client).await;
    }
}

#[tokio::test]
async fn an_unanswered_connection_moves_to_another_server() {
    let bench = Bench::new(&[Ready, Down, Down]).await;
    let mut client = bench.connect().await;
    let _frozen = bench.accept(0).await;
    bench.set(0, Late);
    bench.set(1, Ready);
    let killed = bench.accept(1).await;
    bench.set(2, Ready);
    drop(killed);
    assert_connected(&mut bench.accept(2).await, &mut client).await;
}

#[tokio::test]
async fn a_connection_ends_only_when_its_server_is_down() {
    let bench = Bench::new(&[Ready]).await;
    let mut client = bench.connect().await;
    let mut server = bench.accept(0).await;
    for health in [Ready, Late, Draining] {
        bench.set(0, health);
        assert_connected(&mut server, &mut client).await;
    }
    bench.set(0, Down);
    assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test(start_paused = true)]
async fn without_a_ready_server_a_connection_is_closed() {
    let bench = Bench::new(&[Down, Draining]).await;
    assert!(bench.connect().await.read_u8().await.is_err());
}

#[test]
fn checks_change_the_health() {
    let answer = |code| Outcome::Answer(StatusCode::from_u16(code).unwrap(), None);
    for (before, outcome, expect) in [
        (Down, answer(200), Ready),
        (Ready, answer(404), Draining),
        (Ready, answer(500), Down),
        (Ready, Outcome::Failed, Down),
        (Draining, Outcome::Failed, Draining),
        (Ready, Outcome::Overdue, Late),
        (Down, Outcome::Overdue, Down),
        (Late, Outcome::Frozen, Down),
    ] {
        let case = format!("{before:?} {outcome:?}");
        assert_eq!(Server { health: before, silent: None }.after(outcome).health, expect, "{case}");
    }
}
