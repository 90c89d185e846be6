//! Tests of the conclusions from a round of probes.

use host_config::components::Role;

use super::*;

const DNS_POD: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 244, 1, 2));

/// A DNS pod on `w1`, and another pod on `w2`.
fn targets() -> Targets {
    Targets {
        dns_service: Some([10, 96, 0, 10].into()),
        has_dns_deployment: true,
        dns_pods: vec![("w1".into(), SocketAddr::new(DNS_POD, 53))],
        pods: [("w1".into(), [DNS_POD].into()), ("w2".into(), [[10, 244, 2, 2].into()].into())].into(),
        ..Targets::default()
    }
}

/// Whether a probe gets an answer.
type Network = fn(Probe) -> bool;
const WORKS: Network = |_| true;
const FAILS: Network = |_| false;
const NO_DNS: Network = |probe| !matches!(probe, Probe::Dns(_));

fn outcome(targets: Targets, host: Network, pod: Option<Network>, is_routed: bool) -> Outcome {
    let setup = &Setup::example(Role::Master);
    let answers = |network: Network| -> Answers {
        let answer = |probe| (probe, if network(probe) { Ok(()) } else { Err("silence".into()) });
        probes(setup, &targets).into_iter().map(answer).collect()
    };
    let (from_host, from_pod) = (answers(host), pod.map(answers));
    Round { setup, targets, from_host, from_pod, can_run_pods: true, is_routed: &|_| is_routed }.outcome()
}

fn places(outcome: &Outcome) -> Vec<&str> {
    outcome.problems.iter().map(|problem| problem.at.as_str()).collect()
}

#[test]
fn the_host_that_drops_packets_is_named() {
    let healthy = outcome(targets(), WORKS, Some(WORKS), true);
    assert!(healthy.problems.is_empty() && healthy.untested.is_empty());
    assert_eq!(
        places(&outcome(targets(), WORKS, Some(FAILS), true)),
        ["m1", "cluster DNS", "Service kubernetes"]
    );
    let without_w2: Network = |probe| probe != Probe::Pod([10, 244, 2, 2].into());
    assert_eq!(places(&outcome(targets(), without_w2, Some(without_w2), true)), ["w2"]);
    assert_eq!(places(&outcome(targets(), without_w2, None, true)), ["w2"]);
}

#[test]
fn a_host_without_a_way_to_pods_blames_nothing_and_confirms_nothing() {
    let only_masters: Network = |probe| matches!(probe, Probe::Service(_));
    let found = outcome(targets(), only_masters, None, false);
    assert!(found.problems.is_empty() && found.is_incomplete, "{found:?}");
    let found = outcome(Targets { has_dns_policy: true, ..targets() }, NO_DNS, None, true);
    assert!(found.problems.is_empty() && found.is_incomplete, "{found:?}");
    assert!(outcome(targets(), only_masters, Some(WORKS), false).problems.is_empty());
}

#[test]
fn dns_that_is_down_differs_from_dns_that_was_removed() {
    let text = |targets| {
        let found = outcome(targets, NO_DNS, Some(NO_DNS), true);
        assert!(found.is_incomplete == found.problems.is_empty());
        found.problems.iter().map(ToString::to_string).collect::<String>()
    };
    assert!(text(targets()).contains("10.96.0.10 does not answer a pod on m1: silence"));
    assert!(text(Targets { dns_pods: Vec::new(), ..targets() }).contains("no ready pod"));
    assert!(
        text(Targets { has_dns_deployment: true, ..Targets::default() }).contains("--cluster-ip=10.96.0.10")
    );
    assert_eq!(text(Targets::default()), "");
}

#[test]
fn one_silent_dns_pod_is_found() {
    let network: Network = |probe| probe != Probe::Dns(SocketAddr::new(DNS_POD, 53));
    assert!(outcome(targets(), network, Some(network), true).problems[0].what.contains("10.244.1.2 on w1"));
}
