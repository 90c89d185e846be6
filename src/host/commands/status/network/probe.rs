//! Sends probes from this host's network namespace, or from that of one of its pods. Nothing in either is changed.

use std::{
    fs::File,
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use futures::future::{join_all, try_join_all};
use meta::network::Family;
use nix::sched::{CloneFlags, setns};
use tokio::{
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use crate::status::deadline::{Answer, NO_ANSWER};

/// A DNS query is repeated at this interval.
const RESEND_INTERVAL: Duration = Duration::from_millis(500);
/// The number of connections to a Service, so that they almost surely go to each of its few endpoints.
const SERVICE_CONNECTIONS: usize = 16;
/// TCP repeats its first packet after a second, and that one may go to another endpoint and hide the fault.
const SERVICE_TIMEOUT: Duration = Duration::from_millis(900);
/// The port of the discard service, which is closed in nearly all pods.
const DISCARD_PORT: u16 = 9;
/// The header of a DNS query: an ID, a request for recursion, and one question.
const QUERY_HEADER: [u8; 12] = [0x74, 0x72, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Probe {
    /// A DNS server must answer the [`Question`].
    Dns(SocketAddr),
    /// A Service must accept connections.
    Service(SocketAddr),
    /// A pod's kernel must accept or refuse a connection, so that its application is not disturbed.
    Pod(IpAddr),
}

/// A name, and the address that it must have.
pub(super) struct Question(pub(super) String, pub(super) IpAddr);

/// Sends all probes at once. The calling thread stays in `namespace`, so it must be one of its own.
pub(super) fn send(
    namespace: Option<&File>,
    probes: &[Probe],
    question: &Question,
    limit: Duration,
) -> io::Result<Vec<Answer<()>>> {
    if let Some(namespace) = namespace {
        setns(namespace, CloneFlags::CLONE_NEWNET)?;
    }
    let answer = async |probe: &Probe| match timeout(limit, probe.send(question)).await {
        Ok(answer) => answer.map_err(|error| error.to_string()),
        Err(_) => Err(NO_ANSWER.to_owned()),
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    Ok(runtime.block_on(join_all(probes.iter().map(answer))))
}

impl Probe {
    async fn send(self, question: &Question) -> io::Result<()> {
        match self {
            Self::Dns(server) => resolve(server, question).await,
            Self::Service(address) => {
                let connections = try_join_all((0..SERVICE_CONNECTIONS).map(|_| TcpStream::connect(address)));
                timeout(SERVICE_TIMEOUT, connections)
                    .await
                    .map_err(|_| io::Error::other(NO_ANSWER))?
                    .map(drop)
            }
            Self::Pod(address) => match TcpStream::connect((address, DISCARD_PORT)).await {
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
                connected => connected.map(drop),
            },
        }
    }
}

async fn resolve(server: SocketAddr, Question(name, address): &Question) -> io::Result<()> {
    let labels =
        name.split_terminator('.').flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes()));
    // The name ends with an empty label. The type is A or AAAA, and the class IN.
    let (kind, octets) = match address {
        IpAddr::V4(address) => (1, address.octets().to_vec()),
        IpAddr::V6(address) => (28, address.octets().to_vec()),
    };
    let query: Vec<u8> = QUERY_HEADER.into_iter().chain(labels).chain([0, 0, kind, 0, 1]).collect();
    let (socket, mut buffer) = (UdpSocket::bind((Family::of(server.ip()).unspecified(), 0)).await?, [0; 512]);
    socket.connect(server).await?;
    let length = loop {
        socket.send(&query).await?;
        if let Ok(received) = timeout(RESEND_INTERVAL, socket.recv(&mut buffer)).await {
            break received?;
        }
    };
    // A record ends with the length of its data, and the data.
    let data = [[0, octets.len() as u8].as_slice(), &octets].concat();
    if buffer[..length].windows(data.len()).skip(query.len()).any(|bytes| bytes == data) {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "its reply for {name} lacks {address}, and has the code {}",
        buffer[3] & 0xf
    )))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    /// A DNS server that loses the first query, and appends `records` to the second.
    fn server(records: &'static [u8]) -> Probe {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = socket.local_addr().unwrap();
        std::thread::spawn(move || {
            let mut query = [0; 512];
            socket.recv(&mut query).unwrap();
            let (length, client) = socket.recv_from(&mut query).unwrap();
            assert!(query[..length].ends_with(b"\x01a\x02bc\0\0\x01\0\x01"));
            socket.send_to(&[&query[..length], records].concat(), client).unwrap();
        });
        Probe::Dns(address)
    }

    #[test]
    fn only_the_right_answer_counts() {
        let (silent, open) =
            (UdpSocket::bind("127.0.0.1:0").unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
        let probes = [
            server(b"\xc0\x0c\0\x01\0\x01\0\0\0\x05\0\x04\x0a\x60\0\x01"),
            Probe::Service(open.local_addr().unwrap()),
            server(b""),
            Probe::Dns(silent.local_addr().unwrap()),
        ];
        let question = Question("a.bc".into(), [10, 96, 0, 1].into());
        let answers = send(None, &probes, &question, Duration::from_secs(3)).unwrap();
        assert_eq!(answers[..2], [Ok(()), Ok(())]);
        assert!(answers[2].as_ref().unwrap_err().contains("lacks 10.96.0.1"));
        assert_eq!(answers[3], Err(NO_ANSWER.into()));
    }
}
