//! Finds the machines that answer for the pool's address, with BusyBox's `arping`.

use std::collections::BTreeSet;

use sandbox::{Sandbox, namespace};

use crate::exec;
use crate::history::{BALANCER, Recorder, Responders};
use crate::workloads::address::ADDRESS;

/// Asks for a second, and records who has answered. It asks from the load balancer's host, because the replies would
/// refresh the ARP cache of the polling client.
pub(super) fn sample(sandbox: &Sandbox, recorder: &Recorder) {
    let net = format!("--net={}", namespace::file(&sandbox.layout.namespace(BALANCER)).display());
    let words = [&net, "busybox", "arping", "-b", "-w", "1", "-I", "eth0", &ADDRESS.to_string()];
    if let Ok(output) = exec::output("nsenter", &words) {
        recorder.record(Responders { at: recorder.now(), macs: macs(&output.text()) });
    }
}

/// The senders of the replies. Announcements are left out: a client may miss them.
fn macs(output: &str) -> BTreeSet<String> {
    let replies = output.lines().filter(|line| line.contains(" reply from "));
    replies.filter_map(|line| Some(line.split_once('[')?.1.split_once(']')?.0.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_machine_that_replies_counts_once() {
        let output = "ARPING 10.90.0.100 from 10.90.0.2 eth0\nUnicast reply from 10.90.0.100 [2:0:0:0:0:a] 0.1ms\n\
            Broadcast request from 10.90.0.100 [2:0:0:0:0:c] 1ms\nUnicast reply from 10.90.0.100 [2:0:0:0:0:b] 0.2ms\n\
            Unicast reply from 10.90.0.100 [2:0:0:0:0:a] 0.1ms\nSent 2 probe(s) (2 broadcast(s))";
        assert_eq!(Vec::from_iter(super::macs(output)), ["2:0:0:0:0:a", "2:0:0:0:0:b"]);
    }
}
