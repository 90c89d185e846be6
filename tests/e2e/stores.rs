//! Checks of the store's members: leadership, health and identical data.

use crate::demo::Demo;

/// The master whose store member leads.
pub(crate) fn leader(demo: &Demo) -> String {
    demo.wait("a store leader", || {
        Ok(demo.sandbox.store_leader().ok_or("no member reports itself as leader".into()))
    })
    .0
}

/// All masters whose store member reports itself as leader. During a partition, an old leader may be among
/// them.
pub(crate) fn leaders(demo: &Demo) -> Vec<String> {
    let leads = |text: String| text.lines().any(|l| l.trim() == "etcd_server_is_leader 1");
    let says = |m: &&str| demo.get(m, "http://127.0.0.1:2381/metrics").is_some_and(leads);
    ["m1", "m2", "m3"].iter().filter(|m| says(m)).map(ToString::to_string).collect()
}

/// Waits until all members of the store answer.
pub(crate) fn healthy(demo: &Demo) {
    demo.wait("a healthy store", || demo.sandbox.store_health());
}

/// Waits until all members have the same data.
pub(crate) fn agree(demo: &Demo) {
    healthy(demo);
    let (hash, _) = demo.wait("the same hash on all members", || demo.sandbox.store_hash());
    println!("      hashkv on all members is {hash}");
}

/// A Secret is encrypted in the store, and plain through the API.
pub(crate) fn encrypted(demo: &Demo) {
    let encoded = "b3BlbiBzZXNhbWUh";
    demo.kubectl(&["create", "secret", "generic", "sealed", "--from-literal=word=open sesame!"]);
    let words = ["get", "/registry/secrets/default/sealed", "--print-value-only"];
    let stored = demo.sandbox.etcdctl(&demo.sandbox.masters(), &words).expect("the store has the Secret");
    assert!(stored.starts_with("k8s:enc:") && !stored.contains(encoded), "{stored}");
    demo.wait_prints(&["get", "secret", "sealed", "-o", "jsonpath={.data.word}"], encoded);
    demo.kubectl(&["delete", "secret", "sealed"]);
}
