//! The graceful shutdown of a leader, as the clients of the other members see it.

use super::write;
use crate::harness::{Cluster, port, put};
use etcd::pb::kv_client::KvClient;
use std::time::Duration;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    task::JoinSet,
};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

/// The latency of the connections to each member, in milliseconds. They differ, so that a vote can overtake the
/// acknowledgement of a write, and one member learns late of a new leader.
const LATENCIES: [u64; 3] = [1, 8, 25];

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_leader_transfers_leadership_first() {
    let mut cluster = Cluster::started(3, "").await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let stop = CancellationToken::new();
    let writer = tokio::spawn(write(vec![cluster.kv(follower)], stop.clone()));
    tokio::time::sleep(Duration::from_millis(300)).await;
    cluster.stop(leader).await;
    cluster.leader().await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    stop.cancel();
    let (acknowledged, gap) = writer.await.unwrap();
    println!("longest gap at a clean stop: {gap:?}, {} writes", acknowledged.len());
    assert!(gap < Duration::from_millis(5 * 100), "{gap:?}");
}

/// The leader must answer the writes that were forwarded to it, also those that are still on their way.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_leader_fails_no_write_of_a_distant_member() {
    let mut cluster = Cluster::new(3, "").await;
    let mut flags = Vec::new();
    for (number, latency) in LATENCIES.into_iter().enumerate() {
        let (advertised, real) = (cluster.peer_url(number), port::free().unwrap());
        let listener = TcpListener::bind(("127.0.0.1", cluster.ports[number].1)).await.unwrap();
        tokio::spawn(relay(listener, real, Duration::from_millis(latency)));
        flags.push(format!(
            "--listen-peer-urls https://127.0.0.1:{real} --initial-advertise-peer-urls {advertised}"
        ));
        cluster.start_with(number, &flags[number]);
    }
    for _ in 0..6 {
        let leader = cluster.leader().await;
        let stop = CancellationToken::new();
        let mut writers = JoinSet::new();
        for follower in (0..3).filter(|number| *number != leader) {
            let mut kv = cluster.kv(follower);
            kv.put(put("k", "before")).await.unwrap();
            writers.spawn(write_steadily(kv, stop.clone()));
        }
        cluster.kv(leader).put(put("k", "last")).await.unwrap();
        cluster.stop(leader).await;
        stop.cancel();
        writers.join_all().await;
        cluster.start_with(leader, &flags[leader]);
    }
}

/// Starts a write every 2 ms until `stop`, and asserts that all succeed.
async fn write_steadily(kv: KvClient<Channel>, stop: CancellationToken) {
    let mut writes = JoinSet::new();
    while !stop.is_cancelled() {
        let mut kv = kv.clone();
        writes.spawn(async move { kv.put(put("k", "during")).await });
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    for written in writes.join_all().await {
        written.unwrap();
    }
}

/// Passes connections on to a local port, with `latency` in each direction.
async fn relay(listener: TcpListener, port: u16, latency: Duration) {
    while let Ok((client, _)) = listener.accept().await {
        let Ok(server) = TcpStream::connect(("127.0.0.1", port)).await else { continue };
        let ((from_client, to_client), (from_server, to_server)) = (client.into_split(), server.into_split());
        tokio::spawn(copy_late(from_client, to_server, latency));
        tokio::spawn(copy_late(from_server, to_client, latency));
    }
}

async fn copy_late(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    latency: Duration,
) -> std::io::Result<()> {
    to.as_ref().set_nodelay(true)?;
    let mut buffer = Vec::with_capacity(64 << 10);
    while from.read_buf(&mut buffer).await? > 0 {
        tokio::time::sleep(latency).await;
        to.write_all(&buffer).await?;
        buffer.clear();
    }
    Ok(())
}
