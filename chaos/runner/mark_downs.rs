//! Follows HAProxy's log for the masters that it marks down.

use std::fs;

use sandbox::Sandbox;

use crate::history::{BALANCER, MarkDown, Recorder};

/// Returns a function that records the mark-downs since its last call.
pub(super) fn sampler<'a>(sandbox: &Sandbox, recorder: &'a Recorder) -> impl FnMut() + use<'a> {
    let log = sandbox.host(BALANCER).map(|host| host.path("haproxy.log")).unwrap_or_default();
    let read = move || masters(&fs::read_to_string(&log).unwrap_or_default());
    let mut known = read().len();
    move || {
        for master in read().into_iter().skip(known) {
            recorder.record(MarkDown { at: recorder.now(), master });
            known += 1;
        }
    }
}

/// The master of each mark-down. HAProxy repeats the line as a warning, and has others for the backup servers.
fn masters(log: &str) -> Vec<String> {
    let master =
        |line: &str| Some(line.strip_prefix("Server masters/")?.split_once(" is DOWN")?.0.to_owned());
    log.lines().filter_map(master).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_mark_down_counts_once() {
        let log = "[WARNING]  (7) : Server masters/m1 is DOWN, reason: Layer4 timeout\n\
                   Server masters/m1 is DOWN, reason: Layer4 timeout\n\
                   Backup Server masters/m1-unready is DOWN via ports/m1\n\
                   Server masters/m1 is UP, reason: Layer7 check passed\n\
                   Server masters/m2 is stopping, reason: Layer7 check conditionally passed\n";
        assert_eq!(super::masters(log), ["m1"]);
    }
}
