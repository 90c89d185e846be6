//! The lag of the store's members and the use of their quota, from the members' metrics.

use host_base::manual;
use jiff::{SignedDuration, Timestamp};

use super::{
    problem::{Problem, problem},
    report::{HostReport, Lag, Space},
};

/// The share of the quota, in percent, from which live data are a problem. The alert has the same.
const FULL_PERCENT: u64 = 80;

/// Sets each master's lag and space. `metrics` has each member's name with the text of its metrics.
pub(super) fn attach(masters: &mut [HostReport], metrics: &[(String, String)]) {
    for master in masters {
        let label = format!("name=\"{}\"", master.name);
        // The member itself reports what it has not applied, and the leader what it has not stored.
        let worst = |metric| metrics.iter().filter_map(|(_, text)| value(text, metric, &label)).max();
        let lag = worst("trireme_store_lag_entries").zip(worst("trireme_store_lag_seconds"));
        master.lag = lag.map(|(entries, seconds)| Lag { entries, seconds });
        let own = |metric| value(&metrics.iter().find(|(name, _)| *name == master.name)?.1, metric, "");
        let space =
            own("etcd_mvcc_db_total_size_in_use_in_bytes").zip(own("etcd_server_quota_backend_bytes"));
        master.space = space.map(|(used_bytes, quota_bytes)| Space { used_bytes, quota_bytes });
    }
}

/// The highest value among the series of a metric that have `label`.
fn value(text: &str, metric: &str, label: &str) -> Option<u64> {
    let of_line = |line: &str| {
        let (labels, value) = line.strip_prefix(metric)?.rsplit_once(' ')?;
        let is_wanted = (labels.is_empty() || labels.starts_with('{')) && labels.contains(label);
        if is_wanted { value.parse().ok() } else { None }
    };
    text.lines().filter_map(of_line).max()
}

/// Reports the members that lag, and live data that are near the quota.
pub(super) fn problems(hosts: &[HostReport], now: Timestamp) -> Vec<Problem> {
    hosts.iter().filter_map(|host| lag_problem(host, now)).chain(space_problem(hosts)).collect()
}

/// A member that does not answer lags too, but is reported as not ready.
fn lag_problem(host: &HostReport, now: Timestamp) -> Option<Problem> {
    let lag = host.lag.filter(|_| host.lags() && host.store.is_some())?;
    let since = now.checked_sub(SignedDuration::from_secs(lag.seconds.try_into().ok()?)).ok();
    let what = format!("its store member lags behind the leader by {lag}, so the quorum cannot rely on it");
    let remedy = format!(
        "if the lag does not shrink, check its disk, and that large packets reach its TCP port 2380 from the other \
         masters. Stop no other master meanwhile. See \"A member lags\" in {}",
        manual::page("store.md")
    );
    Some(problem(&host.name, what, since, remedy))
}

/// All members hold the same data, so only the one that is nearest to its quota is reported.
fn space_problem(hosts: &[HostReport]) -> Option<Problem> {
    let percent = |space: Space| space.used_bytes.saturating_mul(100).checked_div(space.quota_bytes);
    let of_hosts = hosts.iter().filter_map(|host| Some((percent(host.space?)?, host.space?)));
    let (percent, space) = of_hosts.max_by_key(|(percent, _)| *percent)?;
    let what = format!(
        "live data take {percent} % of the quota, {} of {} MiB: at 100 %, writes that add data fail",
        space.used_bytes >> 20,
        space.quota_bytes >> 20
    );
    let remedy = format!(
        "delete objects, or raise --quota-backend-bytes in store-arg on all masters. See \"The quota\" \
         in {}",
        manual::page("store.md")
    );
    (percent >= FULL_PERCENT).then(|| problem("store", what, None, remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lag(name: &str, entries: u64, seconds: u64) -> String {
        format!(
            "# TYPE trireme_store_lag_entries gauge\ntrireme_store_lag_entries{{member=\"a\",name=\"{name}\"}} {entries}\n\
             trireme_store_lag_seconds{{member=\"a\",name=\"{name}\"}} {seconds}\n"
        )
    }

    fn space(used_mib: u64, quota_mib: u64) -> String {
        format!(
            "etcd_mvcc_db_total_size_in_bytes {}\netcd_mvcc_db_total_size_in_use_in_bytes {}\n\
             etcd_server_quota_backend_bytes {}\n",
            quota_mib << 20,
            used_mib << 20,
            quota_mib << 20
        )
    }

    /// The first lines of the problems, if m1 and m11 answer with these metrics, and m3 is down.
    fn found(metrics: [String; 2]) -> Vec<String> {
        let mut hosts = [("m1", Some("leader")), ("m11", Some("follower")), ("m3", None)]
            .map(|(name, store)| HostReport { store, ..HostReport::example(name, "10.0.0.1") });
        attach(&mut hosts, &Vec::from_iter(["m1", "m11"].map(String::from).into_iter().zip(metrics)));
        let found = problems(&hosts, Timestamp::from_second(60).unwrap());
        found.iter().map(|problem| problem.to_string().lines().next().unwrap().into()).collect()
    }

    #[test]
    fn a_member_lags_if_it_or_the_leader_says_so() {
        let expect = "m11: its store member lags behind the leader by 7 entries, 10 s, so the quorum cannot rely on it \
                      (since 1970-01-01T00:00:50Z)";
        assert_eq!(found([lag("m1", 0, 0) + &lag("m11", 7, 10), lag("m11", 0, 0)]), [expect]);
        assert_eq!(found([lag("m11", 0, 0), lag("m11", 7, 10)]), [expect]);
        assert_eq!(found([lag("m11", 90_000, 9) + &lag("m3", 50, 50), String::new()]), [""; 0]);
    }

    #[test]
    fn live_data_are_a_problem_from_four_fifths_of_the_smallest_quota() {
        assert_eq!(found([space(79, 100), space(79, 0)]), [""; 0]);
        assert_eq!(
            found([space(80, 200), space(80, 100)]),
            ["store: live data take 80 % of the quota, 80 of 100 MiB: at 100 %, writes that add data fail"]
        );
    }
}
