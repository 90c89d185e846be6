//! Two members and a witness.

use super::members::id;
use crate::harness::{Cluster, TIMEOUT, keys, put};
use etcd::pb::{self, maintenance_client::MaintenanceClient};
use std::time::{Duration, Instant};

const WITNESS: usize = 2;

/// Waits until a member other than the witness leads.
async fn leader(cluster: &Cluster) -> usize {
    let begun = Instant::now();
    loop {
        match cluster.leader().await {
            WITNESS => assert!(begun.elapsed() < TIMEOUT, "the witness keeps leading"),
            other => return other,
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_witness_declines_to_lead_and_passes_on_what_only_it_has() {
    let mut cluster = Cluster::new(3, "").await;
    (0..WITNESS).for_each(|number| cluster.start(number));
    cluster.start_with(WITNESS, "--witness");
    let first = leader(&cluster).await;
    cluster.published().await;
    let request = pb::MoveLeaderRequest { target_id: id(&cluster, WITNESS).await };
    assert!(MaintenanceClient::new(cluster.channel(first)).move_leader(request).await.is_err());

    cluster.stop(1 - first).await;
    assert_eq!(leader(&cluster).await, first);
    cluster.kv(first).put(put("with the witness alone", "x")).await.unwrap();
    cluster.kill(first).await;
    cluster.start(1 - first);
    assert_eq!(leader(&cluster).await, 1 - first);
    assert_eq!(keys(&mut cluster.kv(1 - first)).await, ["with the witness alone"]);
}
