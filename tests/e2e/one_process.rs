//! Masters that run the store, API server, scheduler and controllers in one process (`deploy/up
//! --one-process`). The process of the store's leader is stopped or killed while a client writes.

use crate::demo::Demo;
use crate::stores;

/// Targets for the gap in writes after a graceful stop and after a kill, in seconds.
const STOPPED: f64 = 0.5;
const KILLED: f64 = 1.5;

pub(crate) fn stopped(demo: &Demo) {
    ends(demo, "stop", STOPPED, |master| demo.sandbox.stop(master, "trireme").expect("the process ends"));
}

pub(crate) fn killed(demo: &Demo) {
    ends(demo, "kill -9", KILLED, |master| demo.sandbox.kill(master, "trireme").expect("the process runs"));
}

fn ends(demo: &Demo, how: &str, target: f64, end: impl FnOnce(&str)) {
    let leader = stores::leader(demo);
    let (gap, writes) = demo.written(&leader, || {
        end(&leader);
        demo.wait("another leader", || {
            let now = demo.sandbox.store_leader();
            Ok(now.filter(|now| *now != leader).ok_or_else(|| "no new leader".into()))
        });
        // The active scheduler and controller manager may have run in that process too.
        demo.kubectl(&["scale", "deployment", "web", "--replicas=4"]);
        demo.wait_web(4, "");
    });
    demo.seconds(&format!("write gap after {how} of a master's process"), gap, target);
    println!("      {writes} writes acknowledged, none lost");
    demo.sandbox.start(&leader, "trireme").expect("the process starts");
    demo.kubectl(&["scale", "deployment", "web", "--replicas=3"]);
    demo.wait_web(3, "");
    stores::healthy(demo);
}
