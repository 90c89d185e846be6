//! The rules of `trireme doctor`, which turn a report into problems. Each problem has a place, a start time
//! and a remedy.

use backup::{health::Health, newest::Newer};
use cluster::{
    addons::{Overridden, Records, ingress},
    membership::{REMOVED_MESSAGE, REMOVED_REMEDY, is_known_removed},
};
use host_base::{manual, printable};
use host_config::{
    components::{Host, Role},
    paths::ADDONS_DIR,
    setup::Setup,
};
use jiff::{SignedDuration, Timestamp};
use machine::records::journal::{self, Entry};

use super::{
    history::Finding,
    problem::{Problem, problem},
    report::{HostReport, Report, days},
    store,
};
use crate::launch::own_address;

/// Certificates are renewed 90 days before they expire. Fewer days left than this means that renewal has long
/// been failing.
const MIN_CERT_DAYS: i64 = 60;
/// A Lease that is not renewed for this long means that its leader is dead and has no successor.
const STALE_LEASE_SECONDS: i64 = 30;

const NO_QUORUM: &str = "bring the missing masters back. They may still be running without this host: run trireme \
    doctor on them. trireme recover is only for masters whose disks are lost for good, because it gives up the \
    writes that only they have";
const NO_MEMBER: &str = "start the masters, and see journalctl -u trireme on them. Keep their disks, which hold the \
    cluster's data";
const PARTITION: &str = "check that the masters reach each other at TCP ports 2379 and 2380, and see journalctl -u \
    trireme on them";
const EXPIRED_WORKER: &str = "check the clock there. If it is right, put a new token (trireme token create) into \
    /etc/kubernetes/bootstrap-kubelet.conf there, and run systemctl restart kubelet";

/// All problems in a report, the most severe first.
pub(super) fn problems(report: &Report, now: Timestamp) -> Vec<Problem> {
    let of_hosts = report.hosts.iter().flat_map(|host| host_problems(host, now));
    store_problems(report, now)
        .into_iter()
        .chain(store::problems(&report.hosts, now))
        .chain(api_problems(report, now))
        .chain(nodes_problem(report))
        .chain(of_hosts)
        .collect()
}

/// The problem with this host's configuration, if any. `rejected` is the reason why a unit refused the
/// configuration at its last start; `config_errors` lists the errors that the files have now.
pub(super) fn config_problem(host: &str, rejected: Option<String>, config_errors: &str) -> Option<Problem> {
    let what = match rejected {
        Some(why) => format!("runs with its last working configuration: {why}"),
        None if config_errors.is_empty() => return None,
        None => format!("its configuration is invalid: {config_errors}"),
    };
    Some(problem(
        host,
        what,
        None,
        "correct the files until trireme config check passes, then run trireme config apply",
    ))
}

/// The problems with this master's backups.
pub(super) fn backup_problems(host: &str, backups: &Health) -> Vec<Problem> {
    backups.problems.iter().map(|(what, since, remedy)| problem(host, what, *since, *remedy)).collect()
}

/// Reports that hosts refuse these masters. Only the operator knows which history is to stay.
pub(super) fn history_problem(newer: &Newer) -> Problem {
    let what =
        format!("{newer} and refuses these masters: the cluster was restored or recovered without them");
    let remedy = "if that restore or recovery was given up, stop its masters, and run trireme recover --keep-history here. \
                  If it is to stay, stop these masters, and keep their data until you have checked it";
    problem("cluster", what, None, remedy)
}

/// Reports that this machine is not the host that its files describe, which explains most other problems.
pub(super) fn identity_problem(setup: &Setup) -> Option<Problem> {
    let (what, remedy) = if let Some(evidence) = own_address::known_original_of(setup) {
        (own_address::copy_message(setup, &evidence), own_address::COPY_REMEDY)
    } else if is_known_removed(setup) {
        (REMOVED_MESSAGE.into(), REMOVED_REMEDY)
    } else {
        (own_address::lost_message(&setup.host)?, own_address::REMEDY)
    };
    Some(problem(&setup.host.name, what, None, remedy))
}

/// Reports that the store's members no longer include `host`, a master that has not noticed that yet.
pub(super) fn removal_problem(report: &Report, host: &Host) -> Option<Problem> {
    let is_own = |one: &HostReport| one.name == host.name || one.address == host.address.to_string();
    let is_member = report.hosts.iter().any(|one| one.role == Role::Master && is_own(one));
    (!is_member).then(|| problem(&host.name, REMOVED_MESSAGE, None, REMOVED_REMEDY))
}

/// Reports a restore that was interrupted. Until it ends, the host's files are those of two clusters, or of none.
pub(super) fn restore_problem(host: &str) -> Option<Problem> {
    let (_, remedy) = Entry::Restore.explain();
    Entry::Restore.exists().then(|| problem(host, "a restore of this host is unfinished", None, remedy))
}

/// Whether an unfinished restore or this host's identity keeps its units from starting.
pub(super) fn is_held(setup: &Setup) -> bool {
    restore_problem(&setup.host.name).or_else(|| identity_problem(setup)).is_some()
}

/// Reports this master's interrupted upgrade, unless the operator has finished it in another way.
pub(super) fn upgrade_problem(report: &Report, host: &str) -> Option<Problem> {
    let (what, remedy) = journal::interrupted().filter(|entry| *entry == Entry::Upgrade)?.explain();
    let mut versions = report.hosts.iter().filter_map(|host| host.version.as_ref());
    let first = versions.next()?;
    versions.any(|other| other != first).then(|| problem(host, what, None, remedy))
}

/// Reports a cluster in which no Node can run ordinary pods.
fn nodes_problem(report: &Report) -> Option<Problem> {
    let mut nodes = report.hosts.iter().filter_map(|host| host.node.as_ref()).peekable();
    let remedy = match nodes.peek() {
        None => {
            "run trireme node enable on the masters, or add a worker: trireme token create prints the command"
        }
        Some(_) => {
            "every Node is NotReady, cordoned or tainted (kubectl describe nodes): correct that, or add a worker"
        }
    };
    let is_idle = report.api_failure.is_none() && !nodes.any(|node| node.takes_pods);
    is_idle.then(|| problem("cluster", "no Node can run pods", None, remedy))
}

/// The manifests that masters cannot apply, and those that differ between masters.
pub(super) fn addon_problems(records: &Records) -> Vec<Problem> {
    let failures = records.0.iter().flat_map(|(master, record)| {
        record.failures.iter().map(|failure| {
            if failure.file == ingress::FILE {
                let what = printable(&format!("{}: {}", failure.file, failure.message));
                let remedy = "delete an object of that name that you have installed, or set ingress: none";
                return problem(master, what, Some(failure.since), remedy);
            }
            let what = printable(&format!("{ADDONS_DIR}/{}: {}", failure.file, failure.message));
            problem(master, what, Some(failure.since), "correct the file there, or move it out of the folder")
        })
    });
    let overridden =
        records.overridden().into_iter().map(|Overridden { master, file, by_master, by_file }| {
            let what = format!("{ADDONS_DIR}/{file} is overridden by the newer {by_file} of {by_master}");
            problem(master, printable(&what), None, "copy the right version to all masters")
        });
    failures.chain(overridden).collect()
}

/// One master is a complete cluster, so this is only a note.
pub(super) fn single_master_note(report: &Report) -> Option<&'static str> {
    (voters(report) == 1).then_some(
        "\nThis cluster has one master, so its API is down whenever that host is. To add masters, run trireme token \
         create --master.\n",
    )
}

fn voters(report: &Report) -> usize {
    report.hosts.iter().filter(|host| host.role == Role::Master && host.store != Some("learner")).count()
}

const MEMBERS_DIFFER: &str = "the masters' data differ, and writes are refused. Choose the master whose data you keep, and \
    follow \"Members that differ\" in";

const NO_SPACE: &str = "free space on that master's disk, or delete objects if live data exceed the quota. The alarm \
    then clears by itself. See";

/// The store's problems: quorum and alarms.
fn store_problems(report: &Report, now: Timestamp) -> Vec<Problem> {
    let votes = voters(report);
    let there = report.members();
    let since = report.history.since(Finding::Members(there), now);
    let majority = votes / 2 + 1;
    let mut found = Vec::new();
    if there < majority {
        let what = format!("{there} of {votes} members answer, {majority} are needed for a quorum");
        // A member that does not answer this host may still serve the others.
        match report.store_failure {
            Some(_) if there > 0 => found.push(problem("store", what + ": writes fail", since, NO_QUORUM)),
            Some(_) => found.push(problem("store", what + ": writes fail", since, NO_MEMBER)),
            None => found.push(problem("store", what + ", but the store has one", since, PARTITION)),
        }
    } else if let Some(why) = &report.store_failure {
        let what = format!("{there} of {votes} members answer, but none serves requests: {why}");
        found.push(problem("store", what, None, PARTITION));
    } else if there == majority && votes > 1 {
        let remedy = if there < votes {
            "bring the missing masters back. Only for one that is lost for good, run trireme remove HOST and join another"
        } else {
            "add masters to reach three or five: trireme token create --master prints the join command"
        };
        let what = format!("{there} of {votes} members answer: when one more is lost, writes will fail");
        found.push(problem("store", what, since, remedy));
    }
    found.extend(report.alarms.iter().map(|alarm| {
        let remedy = if alarm.starts_with("CORRUPT") { MEMBERS_DIFFER } else { NO_SPACE };
        let since = report.history.since(Finding::Alarm(alarm), now);
        problem("store", format!("alarm {alarm}"), since, format!("{remedy} {}", manual::page("store.md")))
    }));
    found
}

/// Reports an unreachable API, or leader election Leases without a leader.
fn api_problems(report: &Report, now: Timestamp) -> Vec<Problem> {
    if let Some(why) = &report.api_failure {
        let remedy = "see journalctl -u trireme on the masters, and check the endpoint's load balancer";
        let since = report.history.since(Finding::NoApi, now);
        return vec![problem("API", format!("{} does not answer: {why}", report.endpoint), since, remedy)];
    }
    let leaderless = report.leaders.iter().filter(|leader| {
        let renewed = leader.renewed.map_or(i64::MIN, |time| time.as_second());
        leader.holder.is_none() || now.as_second().saturating_sub(renewed) > STALE_LEASE_SECONDS
    });
    let gone = leaderless.map(|leader| {
        problem(
            leader.lease,
            "no active leader",
            leader.renewed,
            "see journalctl -u trireme on the masters, and compare their clocks",
        )
    });
    gone.collect()
}

fn host_problems(host: &HostReport, now: Timestamp) -> Vec<Problem> {
    let mut found = Vec::new();
    let unit = if host.role == Role::Master { "trireme" } else { "kubelet" };
    let message = host.message.as_deref().unwrap_or("no reason is known");
    if !host.ready {
        let remedy = format!("see journalctl -u {unit} there");
        found.push(problem(&host.name, format!("not ready: {message}"), host.since, remedy));
    } else if host.message.is_some() {
        found.push(problem(
            &host.name,
            message,
            host.since,
            "free resources on that host, or move pods to other nodes",
        ));
    }
    if let Some(node) = host.node.as_ref().filter(|_| host.role == Role::Master && host.ready) {
        let message = node.message.as_deref().unwrap_or("no reason is known");
        if !node.ready {
            let what = format!("its Node is not ready: {message}");
            found.push(problem(&host.name, what, node.since, "see journalctl -u kubelet there"));
        } else if node.message.is_some() {
            found.push(problem(
                &host.name,
                message,
                node.since,
                "free resources on that host, or move pods to other nodes",
            ));
        }
    }
    let left = host.certificate_expires.map(|end| days(now, end));
    if let Some(left) = left.filter(|left| *left < MIN_CERT_DAYS) {
        let remedy = match host.role {
            Role::Master => "run trireme certs renew there",
            Role::Worker if left < 0 => EXPIRED_WORKER,
            Role::Worker => {
                "see journalctl -u kubelet there: the kubelet should renew the certificate automatically"
            }
        };
        let reserve = SignedDuration::from_hours(24 * MIN_CERT_DAYS);
        let since = host.certificate_expires.and_then(|end| end.checked_sub(reserve).ok());
        let end = if left < 0 { "has expired".into() } else { format!("expires in {left} days") };
        found.push(problem(&host.name, format!("its certificate {end}"), since, remedy));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::super::{
        history::History,
        report::{Leader, NodeReport},
    };
    use super::*;

    fn host(name: &str, store: Option<&'static str>, days: i64) -> HostReport {
        HostReport {
            ready: name.starts_with('w') || store.is_some(),
            store,
            certificate_expires: Timestamp::from_second(days * 24 * 3600).ok(),
            ..HostReport::example(name, "10.0.0.1")
        }
    }

    #[test]
    fn problems_of_masters_say_since_when() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let state = |stores: [Option<&'static str>; 3]| {
            let hosts =
                ["m1", "m2", "m3"].into_iter().zip(stores).map(|(name, store)| host(name, store, 300));
            Report { hosts: hosts.chain([host("w1", None, 300)]).collect(), ..Report::default() }
        };
        let (leader, follower) = (Some("leader"), Some("follower"));
        let lost = Report {
            alarms: vec!["NOSPACE of m1".into()],
            api_failure: Some("refused".into()),
            store_failure: Some("no leader".into()),
            ..state([follower, None, None])
        };
        let looks = [
            (10, state([leader, follower, follower])),
            (20, state([leader, follower, None])),
            (30, lost.clone()),
        ];
        let history = looks.iter().fold(History::default(), |history, (second, report)| {
            history.after(&report.findings(), at(*second))
        });
        let check = |mut report: Report, now: i64, expect: &[(&str, Option<i64>)]| {
            report.attach_history(history.clone(), "m1", at(now));
            let found = problems(&report, at(now));
            let found: Vec<_> =
                found.iter().map(|one| (&*one.at, one.since.map(Timestamp::as_second))).collect();
            assert_eq!(found, expect);
        };
        let (first, second) = (Some(10), Some(20));
        check(
            lost,
            35,
            &[("store", second), ("store", second), ("API", second), ("m2", second), ("m3", first)],
        );
        check(state([None, leader, follower]), 1000, &[("store", None), ("m1", Some(30))]);
        let old = host_problems(&host("m1", leader, 59), at(0));
        assert_eq!(
            old[0].to_string().lines().next(),
            Some("m1: its certificate expires in 59 days (since 1969-12-31T00:00:00Z)")
        );
    }

    #[test]
    fn every_problem_is_reported_with_a_remedy() {
        let check = |report: &Report, expect: &[&str]| {
            let found = problems(report, Timestamp::UNIX_EPOCH);
            let texts: Vec<String> = found.iter().map(|one| format!("{}: {}", one.at, one.what)).collect();
            assert_eq!(texts.len(), expect.len(), "{texts:?}");
            assert!(texts.iter().zip(expect).all(|(text, part)| text.contains(part)), "{texts:?}");
            assert!(found.iter().all(|one| !one.remedy.is_empty()));
        };
        let lease = Leader {
            lease: "kube-scheduler",
            holder: Some("m1".into()),
            renewed: Some(Timestamp::UNIX_EPOCH),
        };
        let masters = [host("m1", Some("leader"), 300), host("m2", Some("follower"), 300)];
        let third = host("m3", Some("follower"), 300);
        let hosts = [&masters[..], &[third, host("w1", None, 300)]].concat();
        let good = Report { hosts, leaders: vec![lease.clone()], ..Report::default() };
        check(&good, &[]);
        let mut masters = good.clone();
        let node = masters.hosts.pop().unwrap().node;
        check(&masters, &["no Node can run pods"]);
        masters.hosts[0].node.clone_from(&node);
        check(&masters, &[]);
        masters.hosts[1].node = node.map(|node| NodeReport { ready: false, takes_pods: false, ..node });
        check(&masters, &["m2: its Node is not ready"]);
        let mut two = good.clone();
        two.hosts[2] = host("m3", None, 300);
        check(&two, &["2 of 3 members answer: when one more", "m3: not ready"]);
        two.hosts[1] = host("m2", None, 300);
        two.store_failure = Some("no leader".into());
        check(&two, &["1 of 3 members answer, 2 are needed", "m2: not ready", "m3: not ready"]);
        let mut old = good.clone();
        old.hosts[3].certificate_expires = Timestamp::from_second(24 * 3600).ok();
        old.leaders = vec![Leader { holder: None, ..lease }];
        old.alarms = vec!["NOSPACE of m1".into()];
        check(
            &old,
            &[
                "alarm NOSPACE of m1",
                "kube-scheduler: no active leader",
                "w1: its certificate expires in 1 days",
            ],
        );
        let deaf = Report { api_failure: Some("refused".into()), leaders: Vec::new(), ..good };
        check(&deaf, &["does not answer: refused"]);
    }

    #[test]
    fn recovery_is_named_only_where_a_member_is_left_without_a_quorum() {
        let store = |stores: [Option<&'static str>; 3], has_quorum: bool| {
            let hosts =
                ["m1", "m2", "m3"].into_iter().zip(stores).map(|(name, store)| host(name, store, 300));
            let store_failure = (!has_quorum).then(|| "no leader".into());
            let report = Report { hosts: hosts.collect(), store_failure, ..Report::default() };
            problems(&report, Timestamp::UNIX_EPOCH)[0].to_string()
        };
        let one = Some("follower");
        assert!(store([one, None, None], false).contains("only for masters whose disks are lost for good"));
        for (stores, has_quorum, expect) in [
            ([None; 3], false, "Keep their disks"),
            ([one, None, None], true, "but the store has one"),
            ([one; 3], false, "none serves requests: no leader"),
        ] {
            let text = store(stores, has_quorum);
            assert!(text.contains(expect) && !text.contains("recover"), "{text}");
        }
    }

    #[test]
    fn one_master_is_a_note_and_two_are_a_problem() {
        let found = |stores: &[Option<&'static str>]| {
            let report = Report {
                hosts: stores.iter().map(|store| host("m", *store, 300)).collect(),
                ..Report::default()
            };
            (store_problems(&report, Timestamp::UNIX_EPOCH).len(), single_master_note(&report).is_some())
        };
        assert_eq!(found(&[Some("leader")]), (0, true));
        assert_eq!(found(&[None]), (1, true));
        assert_eq!(found(&[Some("leader"), Some("follower")]), (1, false));
    }

    #[test]
    fn an_expired_worker_keeps_its_volumes() {
        let text = host_problems(&host("w1", None, -2), Timestamp::UNIX_EPOCH)[0].to_string();
        assert!(
            text.contains("has expired") && text.contains("new token") && !text.contains("reset"),
            "{text}"
        );
    }

    #[test]
    fn a_removed_master_is_told_so() {
        let own = Setup::example(Role::Master).host;
        let is_removed = |name: &str, address: &str| {
            let report = Report { hosts: vec![HostReport::example(name, address)], ..Report::default() };
            removal_problem(&report, &own).is_some()
        };
        assert!(is_removed("m2", "10.0.0.2"));
        assert!(!is_removed("m1", "10.0.0.2") && !is_removed("m2", "10.0.0.1"));
    }
}
