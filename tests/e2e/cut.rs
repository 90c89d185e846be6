//! A network partition: a running master is disconnected, and then reconnected.

use std::time::{Duration, Instant};

use crate::demo::Demo;
use crate::stores;

/// Disconnects the master of the store's leader from all hosts, including the load balancer, while a client
/// writes.
pub(crate) fn master(demo: &Demo) {
    let old = stores::leader(demo);
    let mut took = Duration::ZERO;
    let (gap, writes) = demo.written("cut", || {
        let start = Instant::now();
        demo.sandbox.partition(std::slice::from_ref(&old)).expect("the master can be cut off");
        // The old leader may still report itself as leader, so query the other members.
        demo.wait("another store leader", || {
            let others = stores::leaders(demo).into_iter().filter(|m| *m != old).collect::<Vec<_>>();
            Ok(if others.len() == 1 { Ok(()) } else { Err(format!("{others:?} lead")) })
        });
        took = start.elapsed();
        // Any component that led on that master must have failed over.
        demo.kubectl(&["scale", "deployment", "web", "--replicas=4"]);
        demo.wait_web(4, "");
        demo.sandbox.heal().expect("the cable can be put back");
        stores::healthy(demo);
    });
    println!("      another member led after {:.2} s", took.as_secs_f64());
    demo.seconds("write gap after the store leader's partition", gap, 1.5);
    println!("      {writes} writes acknowledged, none lost");
    stores::agree(demo);
    let (leaders, _) = demo.wait("one store leader", || {
        let leaders = stores::leaders(demo);
        Ok(if leaders.len() == 1 { Ok(leaders) } else { Err(format!("{leaders:?} lead")) })
    });
    println!("      {} leads; {old} is catching up", leaders[0]);
    demo.kubectl(&["scale", "deployment", "web", "--replicas=3"]);
    demo.wait_web(3, "");
}
