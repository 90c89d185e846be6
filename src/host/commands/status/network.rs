//! Tests cluster DNS, the Service `kubernetes` and the way to the pods of each node.
//!
//! Probes come from a pod of this host if there is one, because only its packets pass the host's input and
//! forward rules. The same probes from the host itself tell on which side a fault is.
//!
//! Invariants: a probe that need not work from a host is reported as not tested, never as a problem.

use std::{
    collections::BTreeMap,
    fs::File,
    net::{IpAddr, SocketAddr},
    thread,
    time::Duration,
};

use cluster::nodes::is_schedulable;
use host_base::{Error, Result, os::address, printable};
use host_config::{settings::NetworkPlugin, setup::Setup};
use kube::ResourceExt;

use super::{
    collect::node_address,
    context::{Cluster, Context},
    deadline::Answer,
    doctor,
    problem::{Outcome, problem, some_of},
};

pub(super) mod links;
mod probe;
mod targets;
#[cfg(test)]
mod tests;

use probe::{Probe, Question};
use targets::Targets;

/// The time for one round of probes. TCP repeats its first packet after a second.
const ROUND_TIMEOUT: Duration = Duration::from_millis(1800);
/// A round with problems is repeated, because a pod may have been starting or stopping.
const ROUNDS: usize = 3;
const ROUND_INTERVAL: Duration = Duration::from_millis(300);

const FORWARDING: &str = "check that its firewall and the network between the hosts forward packets from and to \
    pods. VXLAN needs UDP port 4789, and WireGuard UDP port 51820";
const DNS_PODS: &str = "see kubectl -n kube-system describe pods -l k8s-app=kube-dns";

type Answers = BTreeMap<Probe, Answer<()>>;

/// One round of probes.
struct Round<'a> {
    setup: &'a Setup,
    targets: Targets,
    from_host: Answers,
    /// `None` if no suitable pod runs on this host.
    from_pod: Option<Answers>,
    /// Whether any Node can run a DNS pod.
    can_run_pods: bool,
    /// Whether the pods of a node must answer this host's own address.
    is_routed: &'a dyn Fn(&str) -> bool,
}

pub(super) fn examine(context: &Context, cluster: &Cluster<'_>) -> Result<Outcome> {
    let setup = &context.setup;
    if setup.host.is_witness() {
        return Ok(Outcome::incomplete(
            "cluster DNS and Services, to which a witness has no way: run trireme doctor on a master",
        ));
    }
    // Without kube-proxy the probes would follow the default route, beside any tunnel.
    if doctor::is_held(setup) {
        return Ok(Outcome::incomplete(
            "cluster DNS and Services, because this host's kube-proxy cannot start",
        ));
    }
    // Replies from pods in another subnet pass routers, which may drop them.
    let is_routed = |name: &str| {
        let node = cluster.nodes.iter().find(|node| node.name_any() == name);
        let other = node.and_then(|node| node_address(node).parse().ok());
        setup.cluster.settings.network_plugin == NetworkPlugin::Trireme
            && (!setup.cluster.settings.pod_tunnel.is_none()
                || other.is_some_and(|other| address::shares_subnet(setup.host.address, other)))
    };
    let can_run_pods = cluster.nodes.iter().any(is_schedulable);
    let mut number = 0;
    loop {
        let mut targets = context.block_on(Targets::read(setup, cluster))?;
        // Each round begins with another pod, because a pod may have routes or rules of its own.
        let first = number.min(targets.own_pods.len());
        targets.own_pods.rotate_left(first);
        let pod = targets.own_pods.iter().find_map(|address| ping::namespace_of(*address));
        let (from_host, from_pod) =
            send(setup, &targets, pod.as_ref(), ROUND_TIMEOUT.min(context.time_left()))?;
        let outcome =
            Round { setup, targets, from_host, from_pod, can_run_pods, is_routed: &is_routed }.outcome();
        number += 1;
        if outcome.problems.is_empty()
            || number == ROUNDS
            || context.time_left() < ROUND_TIMEOUT + ROUND_INTERVAL * 2
        {
            return Ok(outcome);
        }
        thread::sleep(ROUND_INTERVAL);
    }
}

fn dns_probe(setup: &Setup, targets: &Targets) -> Probe {
    Probe::Dns(SocketAddr::new(dns_address(setup, targets), 53))
}

/// The address of cluster DNS. Without the Service `kube-dns`, another one may have the kubelets' default.
fn dns_address(setup: &Setup, targets: &Targets) -> IpAddr {
    targets.dns_service.unwrap_or(setup.cluster.settings.dns_address())
}

fn api_probe(setup: &Setup) -> Probe {
    Probe::Service(SocketAddr::new(setup.cluster.settings.api_address(), 443))
}

fn probes(setup: &Setup, targets: &Targets) -> Vec<Probe> {
    let dns_pods = targets.dns_pods.iter().map(|(_, address)| Probe::Dns(*address));
    let pods = targets.pods.values().flatten().copied().map(Probe::Pod);
    [dns_probe(setup, targets), api_probe(setup)].into_iter().chain(dns_pods).chain(pods).collect()
}

/// Returns the answers to this host, and those to the pod.
fn send(
    setup: &Setup,
    targets: &Targets,
    pod: Option<&File>,
    limit: Duration,
) -> Result<(Answers, Option<Answers>)> {
    let (settings, probes) = (&setup.cluster.settings, probes(setup, targets));
    let question =
        Question(format!("kubernetes.default.svc.{}", settings.cluster_domain), settings.api_address());
    let from = |namespace: Option<&File>| -> Result<Answers> {
        let answers = probe::send(namespace, &probes, &question, limit).map_err(Error::api("send probes"))?;
        Ok(probes.iter().copied().zip(answers).collect())
    };
    thread::scope(|scope| {
        let from_pod = pod.map(|pod| scope.spawn(|| from(Some(pod))));
        let from_host = from(None)?;
        let from_pod =
            from_pod.map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        Ok((from_host, from_pod.transpose()?))
    })
}

impl Round<'_> {
    fn outcome(&self) -> Outcome {
        let mut outcome = self.nodes();
        outcome.add(self.dns());
        outcome.add(self.api_service());
        if self.from_pod.is_none() {
            let host = &self.setup.host.name;
            outcome
                .untested
                .push(format!("the network from a pod, because {host} runs none that could send probes"));
        }
        outcome
    }

    /// The reason why a probe from the pod has failed, or from the host if there is no pod.
    fn failure(&self, probe: Probe) -> Option<&String> {
        self.from_pod.as_ref().unwrap_or(&self.from_host).get(&probe)?.as_ref().err()
    }

    fn sender(&self) -> String {
        format!("{}{}", if self.from_pod.is_some() { "a pod on " } else { "" }, self.setup.host.name)
    }

    /// Whether a probe of the pods of `node` must succeed.
    fn must_reach(&self, node: &str) -> bool {
        self.from_pod.is_some() || (self.is_routed)(node)
    }

    /// The reason why no pod of a node answers.
    fn cut_off(&self, node: &str) -> Option<&String> {
        let failures = self.targets.pods.get(node)?.iter().map(|pod| self.failure(Probe::Pod(*pod)));
        failures.collect::<Option<Vec<_>>>()?.pop()
    }

    fn nodes(&self) -> Outcome {
        let (mut outcome, mut only_from_host, mut untested) = (Outcome::default(), Vec::new(), Vec::new());
        for (node, pods) in &self.targets.pods {
            let Some(why) = self.cut_off(node) else { continue };
            if !self.must_reach(node) {
                untested.push(node);
            } else if pods.iter().any(|pod| self.from_host.get(&Probe::Pod(*pod)).is_some_and(Answer::is_ok))
            {
                only_from_host.push(node);
            } else {
                outcome.problems.push(problem(
                    node,
                    format!("its pods do not answer {}: {why}", self.sender()),
                    None,
                    FORWARDING,
                ));
            }
        }
        if !only_from_host.is_empty() {
            let what = format!(
                "its pods do not reach those of {}, although the host does",
                some_of(&only_from_host)
            );
            outcome.problems.push(problem(&self.setup.host.name, what, None, FORWARDING));
        }
        if !untested.is_empty() {
            outcome
                .untested
                .push(format!("the pods of {}, to which this host has no way", some_of(&untested)));
        }
        outcome
    }

    fn dns(&self) -> Outcome {
        let (targets, address) = (&self.targets, dns_address(self.setup, &self.targets));
        let failed =
            |what: String, remedy: String| Outcome::from_iter([problem("cluster DNS", what, None, remedy)]);
        let Some(why) = self.failure(dns_probe(self.setup, targets)) else { return self.dns_pods() };
        let is_routed = |(node, _): &(String, _)| self.must_reach(node);
        let has_way = self.setup.cluster.settings.service_proxy && !targets.has_dns_policy;
        match targets.dns_service {
            None if !targets.has_dns_deployment => {
                Outcome::incomplete("cluster DNS, because the cluster has no Service kube-system/kube-dns")
            }
            None => failed(
                "the Service kube-system/kube-dns is missing".into(),
                format!("run kubectl -n kube-system expose deployment kube-dns --cluster-ip={address}"),
            ),
            Some(_) if targets.dns_pods.is_empty() && !self.can_run_pods => {
                Outcome::incomplete("cluster DNS, because no Node can run its pods")
            }
            Some(_) if targets.dns_pods.is_empty() => failed(
                "it has no ready pod, so pods cannot resolve names".into(),
                format!(
                    "{DNS_PODS}. If there is none, run kubectl -n kube-system scale deployment -l k8s-app=kube-dns --replicas=2"
                ),
            ),
            Some(_) if self.from_pod.is_none() && !(has_way && targets.dns_pods.iter().all(is_routed)) => {
                Outcome::incomplete(
                    "cluster DNS, to which this host has no way: run trireme doctor on a master with pods",
                )
            }
            Some(_) => failed(
                format!("{address} does not answer {}: {why}", self.sender()),
                format!(
                    "correct the hosts' problems first. Then {DNS_PODS}, and the NetworkPolicies of kube-system"
                ),
            ),
        }
    }

    /// The DNS pods that fail although another one has answered.
    fn dns_pods(&self) -> Outcome {
        let is_open = self.from_pod.is_some() || !self.targets.has_dns_policy;
        let failing = self.targets.dns_pods.iter().filter_map(|(node, address)| {
            let why = self.failure(Probe::Dns(*address))?;
            let place = printable(&format!("{} on {node}", address.ip()));
            let what = format!("its pod {place} does not answer {}: {why}", self.sender());
            (is_open && self.cut_off(node).is_none() && self.must_reach(node))
                .then(|| problem("cluster DNS", what, None, DNS_PODS))
        });
        failing.collect()
    }

    fn api_service(&self) -> Outcome {
        let (settings, probe) = (&self.setup.cluster.settings, api_probe(self.setup));
        let Some(why) = self.failure(probe) else { return Outcome::default() };
        if self.from_pod.is_none() && !settings.service_proxy {
            return Outcome::incomplete(
                "Services, for which this host has no rules: run trireme doctor on a master with pods",
            );
        }
        let what = format!(
            "{} does not answer {} every time: {why}",
            SocketAddr::new(settings.api_address(), 443),
            self.sender()
        );
        let remedy = if self.from_host.get(&probe).is_some_and(Answer::is_ok) {
            format!(
                "the host itself gets answers: let its firewall accept and forward packets from {}",
                settings.pod_network
            )
        } else {
            "bring back the masters that are down. If all run, look for kube-proxy in journalctl -u trireme"
                .into()
        };
        Outcome::from_iter([problem("Service kubernetes", what, None, remedy)])
    }
}
