//! Pings from a host or from one of its pods. kube-proxy finds dead nodes with them, and kubelets send them for
//! `trireme doctor`.

mod echo;
mod namespace;

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, UdpSocket},
    time::Duration,
};

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

pub use echo::{Echo, checksum};
pub use namespace::namespace_of;

/// The size of the smallest packet that is sent, in bytes with the IP header.
pub const SMALL: usize = 64;
/// The size of the largest: Ethernet's MTU.
pub const FULL: usize = 1500;
const SIZES: [usize; 4] = [SMALL, 1280, 1400, FULL];
/// An unanswered packet is repeated, because the first may only find a neighbor, a WireGuard session or the path's MTU.
const ROUNDS: usize = 5;
const ROUND_INTERVAL: Duration = Duration::from_millis(300);
/// The time between two targets, so that the replies fit into the socket's buffer.
const TARGET_INTERVAL: Duration = Duration::from_millis(1);
/// The limits of one request. Further probes and targets are ignored.
const MAX_PROBES: usize = 4;
const MAX_TARGETS: usize = 256;

/// The sender of pings.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Sender {
    /// The host, from this address. With the unspecified address, the kernel chooses one of that family.
    Host(IpAddr),
    /// The pod that has this address.
    Pod(IpAddr),
}

/// Pings of several sizes, to targets in the sender's IP family.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Probe {
    /// The sender.
    pub from: Sender,
    /// The targets.
    pub to: Vec<IpAddr>,
}

/// The result for one target.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub struct Answer {
    /// The size of the largest packet that was answered; 0 if none was.
    pub largest: usize,
    /// The source address of the host's route to the target.
    pub source: Option<IpAddr>,
}

/// The results of a probe, by target.
pub type Answers = BTreeMap<IpAddr, Answer>;

/// Sends the probes at once, which takes less than three seconds. One that cannot be sent has no answers.
pub async fn send_all(probes: &[Probe]) -> Vec<Answers> {
    join_all(probes.iter().take(MAX_PROBES).map(async |probe| probe.send().await.unwrap_or_default())).await
}

impl Probe {
    /// Sends the pings, and waits for their answers.
    ///
    /// # Errors
    /// If the sender does not exist, or this process may not open a raw socket.
    pub async fn send(&self) -> io::Result<Answers> {
        let echo = match self.from {
            Sender::Host(address) => Echo::open(address)?,
            Sender::Pod(address) => namespace::inside(address, move || Echo::open(address)).await?,
        };
        let unanswered = |to: &IpAddr| (*to, Answer { largest: 0, source: source_for(*to) });
        let mut answers: Answers = self.to.iter().take(MAX_TARGETS).map(unanswered).collect();
        for _ in 0..ROUNDS {
            let end = Instant::now() + ROUND_INTERVAL;
            for (to, answer) in answers.clone().into_iter().filter(|(_, answer)| answer.largest < FULL) {
                for size in SIZES.into_iter().filter(|size| *size > answer.largest) {
                    echo.send(to, size);
                }
                collect(&echo, &mut answers, Instant::now() + TARGET_INTERVAL).await;
            }
            collect(&echo, &mut answers, end).await;
        }
        Ok(answers)
    }
}

/// Records replies until the deadline, or until no more are expected.
async fn collect(echo: &Echo, answers: &mut Answers, deadline: Instant) {
    while answers.values().any(|answer| answer.largest < FULL)
        && let Some((from, size)) = echo.receive_until(deadline).await
    {
        answers.entry(from).and_modify(|answer| answer.largest = answer.largest.max(size));
    }
}

/// Connecting a UDP socket chooses a route, and sends nothing.
fn source_for(target: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(if target.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" }).ok()?;
    socket.connect((target, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}
