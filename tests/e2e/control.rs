//! The active scheduler and controller manager, and failover after the loss of a whole master.

use crate::demo::Demo;
use crate::{stores, workloads};

pub(crate) fn active(demo: &Demo, role: &str) -> String {
    demo.wait(&format!("an active {role}"), || {
        let holder = match role {
            "scheduler" => demo.sandbox.scheduler()?,
            _ => demo.sandbox.controller_manager()?,
        };
        let runs = |host: &String| matches!(demo.sandbox.state(host, role), Ok(chaos::State::Running(_)));
        Ok(holder.filter(runs).ok_or_else(|| "the Lease has no holder, or its holder is dead".into()))
    })
    .0
}

/// Powers off the master of the store's leader while a client writes. When it is back, does the same with a
/// follower.
pub(crate) fn masters_poweroff(demo: &Demo) {
    workloads::create_database(demo);
    let first = stores::leader(demo);
    lose(demo, &first, "the store leader's");
    let next = stores::leader(demo);
    let second = ["m1", "m2", "m3"].into_iter().find(|m| *m != first && *m != next).expect("there are three");
    lose(demo, second, "another");
    demo.wait_nodes(&["w1", "w2"]);
    workloads::delete_database(demo);
    demo.wait_web(3, "");
}

fn lose(demo: &Demo, master: &str, which: &str) {
    let (gap, writes) = demo.written(master, || {
        demo.sandbox.poweroff(master).expect("the master can be switched off");
        // Retry until the store and the components that led on that master have new leaders. A write in
        // flight may get an error even though it was committed.
        demo.wait("a new pod accepted", || {
            let words = ["run", master, "--image=demo.local/web:1", "--labels=app=during"];
            let done = demo.sandbox.kubectl(&words).map_err(|e| chaos::api::text(&e));
            Ok(done.map(drop).or_else(|e| if e.contains("AlreadyExists") { Ok(()) } else { Err(e) }))
        });
        demo.wait("a new pod without that master", || {
            let pods = demo.cluster.pods("default", "app=during")?;
            let ready = pods.iter().any(|p| p.name == master && p.ready);
            Ok(if ready { Ok(()) } else { Err(format!("{pods:?}")) })
        });
    });
    demo.seconds(&format!("write gap after {which} master's power-off"), gap, 1.5);
    println!("      {writes} writes acknowledged, none lost");
    workloads::read_disks(demo);
    demo.sandbox.poweron(master).expect("the master can be switched on");
    stores::healthy(demo);
    demo.kubectl(&["delete", "pods", "-l", "app=during", "--wait=false"]);
}
