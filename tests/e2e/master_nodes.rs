//! Three masters without workers (`deploy/up --workers 0`), which run the pods themselves.

use crate::{demo::Demo, reach};

const MASTERS: [&str; 3] = ["m1", "m2", "m3"];

pub(crate) fn run_the_app(demo: &Demo) {
    let labelled =
        demo.kubectl(&["get", "nodes", "-l", "node-role.kubernetes.io/control-plane", "-o", "name"]);
    assert_eq!(labelled, "node/m1\nnode/m2\nnode/m3");
    let url = format!("http://{}/", demo.address());
    for master in MASTERS {
        reach::answers(demo, master, &url);
    }
    let text = demo.kubectl(&["exec", "deployment/web", "--", "timeout", "5", "wget", "-qO-", "http://web/"]);
    assert!(text.starts_with("web:1 "), "a pod reaches the Service by name: {text}");
}

pub(crate) fn power_cycle(demo: &Demo) {
    let lost = demo.web().remove(0);
    demo.sandbox.poweroff(&lost.node).expect("the master can be switched off");
    demo.sandbox.poweron(&lost.node).expect("the master can be switched on");
    demo.wait("a new container in place of the lost one", || {
        let pods = demo.cluster.pods("default", "app=web")?;
        let done = pods.iter().all(|pod| pod.ready && pod.containers != lost.containers);
        Ok(if done { Ok(()) } else { Err(format!("{pods:?}")) })
    });
    demo.wait_nodes(&MASTERS);
}
