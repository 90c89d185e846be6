//! The rule `current-cache`: an API server that says it is ready has a current cache. Its watches, its cached lists
//! and its authorization all come from there.

use super::facts::{Facts, versions};
use super::tally::Tally;
use crate::history::{Call, ReadyCache, SECOND, Time, seconds};

/// The longest lag that the product allows itself, with a slow store.
const MAX_LAG: Time = 20 * SECOND;

pub(super) fn check(Facts { history, calls, restores, .. }: &Facts<'_>, tally: &mut Tally) {
    let newest = newest_writes(calls);
    for ReadyCache { at, server, revision } in &history.ready_caches {
        let old = newest.partition_point(|(write, _)| write.end + MAX_LAG < *at);
        let Some((write, written)) = newest[..old].last() else { continue };
        if restores.affecting(write.start, *at).is_some() {
            continue;
        }
        tally.checked += 1;
        if revision < written {
            let lag = seconds(at - write.end);
            let message = format!(
                "{server} is ready, and its cache at version {revision} lacks a write of {lag:.0} s ago"
            );
            tally.report(*at, message, &[write]);
        }
    }
}

/// The acknowledged writes that raised the highest known revision, each with that revision, ordered by their end.
fn newest_writes<'h>(calls: &[&'h Call]) -> Vec<(&'h Call, u64)> {
    let writes = calls.iter().filter(|call| call.is_acknowledged_write());
    let mut writes =
        Vec::from_iter(writes.filter_map(|call| Some((*call, versions(call).first()?.revision))));
    writes.sort_by_key(|(call, _)| call.end);
    writes.dedup_by(|later, earlier| later.1 <= earlier.1);
    writes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::testing::{Script, fault};

    #[test]
    fn a_ready_server_has_all_old_writes() {
        let ready = |at, revision| {
            let sample = ReadyCache { at: at * SECOND, server: "m2".into(), revision };
            Script::new().create(1, 5).create(2, 4).with(sample)
        };
        ready(20, 1).obeys("current-cache");
        ready(21, 5).obeys("current-cache");
        ready(21, 4)
            .violates("current-cache", "m2 is ready, and its cache at version 4 lacks a write of 21 s ago");
        ready(21, 4).with(fault("restore", 10, 12)).obeys("current-cache");
    }
}
