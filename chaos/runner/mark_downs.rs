//! Follows the relay's log for the masters that it marks down.

use std::fs;

use sandbox::Sandbox;

use crate::history::{BALANCER, MarkDown, Recorder};

/// Returns a function that records the mark-downs since its last call.
pub(super) fn sampler<'a>(sandbox: &Sandbox, recorder: &'a Recorder) -> impl FnMut() + use<'a> {
    let log = sandbox.host(BALANCER).map(|host| host.path("relay.log")).unwrap_or_default();
    let read = move || masters(&fs::read_to_string(&log).unwrap_or_default());
    let mut known = read().len();
    move || {
        for master in read().into_iter().skip(known) {
            recorder.record(MarkDown { at: recorder.now(), master });
            known += 1;
        }
    }
}

/// The master of each mark-down.
fn masters(log: &str) -> Vec<String> {
    let master = |line: &str| Some(line.rsplit_once(" server=")?.1.trim_matches('"').to_owned());
    log.lines().filter(|line| line.contains(" marked down: ")).filter_map(master).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_mark_downs_count() {
        let log = r#"WARN relay: marked down: its port is closed server="m1"
                     INFO relay: ready server="m1"
                     INFO relay: draining server="m2""#;
        assert_eq!(super::masters(log), ["m1"]);
    }
}
