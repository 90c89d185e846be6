//! The stages of a change, and the progress through them. Pure.

use std::net::IpAddr;

use meta::network::Ranges;
use serde::{Deserialize, Serialize};

use crate::{
    balancer::router_id,
    components::{Cluster, host_of, unnamed_masters},
    settings::{Transition, Tunnel},
    setup::Setup,
    units::Unit,
};

/// The operator's request.
pub enum ChangeRequest {
    Tunnel(Tunnel),
    /// The ranges of pods and of Services.
    Networks(Ranges, Ranges),
    /// The endpoint's URL, and the virtual IP that it names.
    Endpoint(Option<String>, Option<IpAddr>),
}

/// Everything that a change may touch.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct State {
    pub pod_network: Ranges,
    pub service_network: Ranges,
    pub pod_tunnel: Tunnel,
    /// `None` if the cluster has no endpoint.
    pub endpoint: Option<String>,
    pub virtual_address: Option<IpAddr>,
    tls_san: Vec<String>,
    transition: Option<Transition>,
}

impl State {
    pub fn of(Cluster { settings, virtual_address, .. }: &Cluster, endpoint: Option<String>) -> Self {
        Self {
            pod_network: settings.pod_network,
            service_network: settings.service_network,
            pod_tunnel: settings.pod_tunnel,
            endpoint,
            virtual_address: *virtual_address,
            tls_san: settings.tls_san.clone(),
            transition: None,
        }
    }

    pub fn apply_to(&self, Cluster { settings, virtual_address, .. }: &mut Cluster) {
        (settings.pod_network, settings.service_network) = (self.pod_network, self.service_network);
        (settings.pod_tunnel, *virtual_address) = (self.pod_tunnel, self.virtual_address);
        (settings.tls_san, settings.transition) = (self.tls_san.clone(), self.transition.clone());
    }

    /// Whether kubelets must restart to get from this state to the other.
    pub(crate) fn matters_to_kubelets(&self, other: &Self) -> bool {
        self.pod_network != other.pod_network || self.endpoint != other.endpoint
    }

    pub fn matters_to_workers(&self, other: &Self) -> bool {
        self.matters_to_kubelets(other)
            || [self, other].iter().any(|one| matches!(one.transition, Some(Transition::Tunnel(_))))
    }
}

/// Takes a host's setup to the next state, and returns the units that must restart.
pub fn advance(setup: &mut Setup, from: &State, to: &State, servers: &[IpAddr]) -> Vec<Unit> {
    to.apply_to(&mut setup.cluster);
    if setup.host.is_worker() {
        setup.cluster.virtual_address = None;
        if from.endpoint != to.endpoint {
            setup.cluster.masters = if to.endpoint.is_none() { unnamed_masters(servers) } else { Vec::new() };
        }
    }
    let mut units = Unit::of(&setup.host).to_vec();
    units.retain(|unit| *unit != Unit::MasterKubelet || from.matters_to_kubelets(to));
    units
}

/// A state, and what it means for a host.
type Stage = (String, State);

/// A change, and how far it has come.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Plan {
    /// The first is the state before the change.
    stages: Vec<Stage>,
    /// The stage to which hosts are being brought.
    position: usize,
    /// The hosts that have reached it.
    pub done: Vec<String>,
    /// The host that was last asked to restart, unless it has succeeded.
    pub unconfirmed: Option<String>,
    is_rolling_back: bool,
}

impl Plan {
    /// `None` if the cluster is as requested.
    pub fn new(now: State, request: ChangeRequest) -> Result<Option<Self>, String> {
        let later = match request {
            ChangeRequest::Tunnel(tunnel) => to_tunnel(&now, tunnel),
            ChangeRequest::Networks(pods, services) => to_networks(&now, pods, services)?,
            ChangeRequest::Endpoint(url, address) => to_endpoint(&now, url, address)?,
        };
        let stages: Vec<Stage> = [("is as before".to_owned(), now)].into_iter().chain(later).collect();
        Ok((stages.len() > 1).then_some(Self {
            stages,
            position: 0,
            done: Vec::new(),
            unconfirmed: None,
            is_rolling_back: false,
        }))
    }

    pub fn first(&self) -> &State {
        &self.stages[0].1
    }

    pub fn last(&self) -> &State {
        &self.stages[self.stages.len() - 1].1
    }

    pub fn title(&self) -> &str {
        self.stages.get(self.position).map_or("", |(title, _)| title)
    }

    /// The state from which hosts come, and that to which they are being brought; `None` before the first stage.
    pub fn current(&self) -> Option<(&State, &State)> {
        let former = if self.is_rolling_back { self.position + 1 } else { self.position.checked_sub(1)? };
        Some((&self.stages.get(former)?.1, &self.stages.get(self.position)?.1))
    }

    /// The present state and the next. The way back is not tested, because nothing may block it.
    pub fn next_to_test(&self) -> Option<(&State, &State)> {
        let next = self.stages.get(self.position + 1).filter(|_| !self.is_rolling_back)?;
        Some((&self.stages[self.position].1, &next.1))
    }

    /// Goes on to the next stage; false if there is none.
    pub fn advance(&mut self) -> bool {
        let next = if self.is_rolling_back { self.position.checked_sub(1) } else { Some(self.position + 1) };
        let Some(next) = next.filter(|next| *next < self.stages.len()) else { return false };
        (self.position, self.done) = (next, Vec::new());
        true
    }

    /// Whether it turns WireGuard on in a cluster without a tunnel, or takes that back.
    pub fn encrypts(&self) -> bool {
        (self.first().pod_tunnel, self.last().pod_tunnel) == (Tunnel::None, Tunnel::Wireguard)
    }

    pub fn adds_family(&self) -> bool {
        self.first().pod_network != self.last().pod_network
    }

    /// Addresses of a new family cannot be taken back from the Nodes, pods and Services that have them.
    pub fn can_roll_back(&self) -> bool {
        !self.adds_family() || self.position + 1 < self.stages.len()
    }

    pub fn rolled_back(mut self) -> Result<Self, String> {
        if !self.can_roll_back() {
            return Err(
                "the cluster already assigns addresses of the new family: run trireme change --resume".into(),
            );
        }
        if !std::mem::replace(&mut self.is_rolling_back, true) {
            self.advance();
        }
        Ok(self)
    }

    /// The stages and their effects, for the operator's consent.
    pub fn announcement(&self) -> Vec<String> {
        let (from, to) = (self.first(), self.last());
        let effect = if from.pod_tunnel != to.pod_tunnel {
            "Connections that enter at one node for a pod on another, such as those to node ports, are reset once"
        } else if from.pod_network != to.pod_network {
            "The last stage cannot be taken back"
        } else {
            "Kubeconfigs outside the hosts will need the new endpoint"
        };
        let stages =
            (1..).zip(self.stages.iter().zip(&self.stages[1..])).map(|(number, ((_, from), (title, to)))| {
                format!(
                    "{number}. each {} {title}",
                    if from.matters_to_workers(to) { "host" } else { "master" }
                )
            });
        stages
            .chain([format!(
                "In each stage, the components restart on one host at a time. Pods keep running. {effect}"
            )])
            .collect()
    }

    /// The message at the end.
    pub fn conclusion(&self) -> String {
        let (from, to) = (self.first(), self.last());
        if self.is_rolling_back {
            "The change is taken back.".into()
        } else if from.pod_tunnel != to.pod_tunnel {
            format!("The cluster has the pod-tunnel {}.", to.pod_tunnel.name())
        } else if from.pod_network != to.pod_network {
            "The cluster is dual-stack. Pods get both families when they are replaced, as by kubectl rollout restart, and a \
             Service when you set its ipFamilyPolicy."
                .into()
        } else {
            let url = to.endpoint.as_deref().unwrap_or("port 6443 of each master");
            format!("The cluster serves at {url}. Set that as the server in your other kubeconfigs.")
        }
    }
}

fn to_tunnel(now: &State, new: Tunnel) -> Vec<Stage> {
    let (old, state) = (now.pod_tunnel, |pod_tunnel, other: Option<Tunnel>| State {
        pod_tunnel,
        transition: other.map(Transition::Tunnel),
        ..now.clone()
    });
    let stages = [
        (format!("receives through {} and {}", old.name(), new.name()), state(old, Some(new))),
        (format!("sends through {}", new.name()), state(new, Some(old))),
        (format!("has only {}", new.name()), state(new, None)),
    ];
    if old == new { Vec::new() } else { stages.into() }
}

fn to_networks(now: &State, pod_network: Ranges, service_network: Ranges) -> Result<Vec<Stage>, String> {
    let last = State { pod_network, service_network, ..now.clone() };
    if last == *now {
        return Ok(Vec::new());
    }
    for (flag, old, new) in
        [("pod", now.pod_network, pod_network), ("service", now.service_network, service_network)]
    {
        if old != new.primary().into() || !new.is_dual_stack() {
            return Err(format!(
                "--{flag}-network {new}: the cluster has {old}, and can only gain a range of a second IP family. Give \
                 the present range, a comma and the new one"
            ));
        }
    }
    let prepared = State { transition: Some(Transition::Family), ..last.clone() };
    Ok(vec![("routes both IP families".into(), prepared), ("assigns both IP families".into(), last)])
}

fn to_endpoint(
    now: &State,
    endpoint: Option<String>,
    virtual_address: Option<IpAddr>,
) -> Result<Vec<Stage>, String> {
    if endpoint == now.endpoint {
        return Ok(Vec::new());
    }
    let mut both: Vec<IpAddr> = now.virtual_address.into_iter().chain(virtual_address).collect();
    both.dedup();
    if let [old, new] = both[..]
        && router_id(old) == router_id(new)
    {
        return Err(format!(
            "VRRP tells virtual IPs apart by their last byte, and {new} has that of {old}: choose another"
        ));
    }
    let with_names = |urls: &[&Option<String>]| {
        let hosts =
            urls.iter().filter_map(|url| host_of(url.as_ref()?)).filter(|host| !now.tls_san.contains(host));
        now.tls_san.iter().cloned().chain(hosts).collect()
    };
    // The former name stays valid for as long as it leads to the masters.
    let is_dropped = now.virtual_address.is_some() && now.virtual_address != virtual_address;
    let kept = with_names(&[if is_dropped { &None } else { &now.endpoint }]);
    let serving = State {
        tls_san: with_names(&[&now.endpoint, &endpoint]),
        transition: Some(Transition::Endpoint(both)),
        ..now.clone()
    };
    let using = State { endpoint, virtual_address, ..serving.clone() };
    let last = State { tls_san: kept, transition: None, ..using.clone() };
    let titles = ["serves both endpoints", "uses the new endpoint", "serves only the new endpoint"];
    Ok(titles.map(str::to_owned).into_iter().zip([serving, using, last]).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(request: ChangeRequest) -> Result<Option<Plan>, String> {
        let cluster = Cluster { virtual_address: Some([10, 0, 0, 100].into()), ..Cluster::default() };
        Plan::new(State::of(&cluster, Some("https://10.0.0.100:6443".into())), request)
    }

    fn networks(pods: &str) -> Result<Option<Plan>, String> {
        plan(ChangeRequest::Networks(pods.parse().unwrap(), "10.96.0.0/12,fd00:96::/112".parse().unwrap()))
    }

    /// The clusters that hosts have on the rest of the way.
    fn rest(mut plan: Plan) -> Vec<Cluster> {
        let mut all = Vec::new();
        loop {
            all.extend(plan.current().map(|(_, to)| {
                let mut cluster = Cluster::default();
                to.apply_to(&mut cluster);
                cluster
            }));
            if !plan.advance() {
                return all;
            }
        }
    }

    #[test]
    fn every_host_receives_what_a_host_of_a_neighboring_stage_sends() {
        let mut plan = plan(ChangeRequest::Tunnel(Tunnel::Wireguard)).unwrap().unwrap();
        let tunnels = |plan| -> Vec<_> {
            rest(plan).iter().map(|one| (one.settings.pod_tunnel, one.settings.standby_tunnel())).collect()
        };
        let (old, new) = (Tunnel::None, Tunnel::Wireguard);
        assert_eq!(tunnels(plan.clone()), [(old, Some(new)), (new, Some(old)), (new, None)]);
        assert!(plan.advance() && plan.advance());
        let back = plan.rolled_back().unwrap();
        assert_eq!(tunnels(back.clone()), [(old, Some(new)), (old, None)]);
        assert_eq!(
            tunnels(back.clone().rolled_back().unwrap()),
            tunnels(back),
            "a rollback can be interrupted too"
        );
    }

    #[test]
    fn a_family_can_only_be_added_and_is_assigned_last() {
        let mut plan = networks("10.244.0.0/16,fd00:244::/56").unwrap().unwrap();
        let is_assigned = |one: &Cluster| one.settings.assignable(one.settings.pod_network).is_dual_stack();
        assert_eq!(rest(plan.clone()).iter().map(is_assigned).collect::<Vec<_>>(), [false, true]);
        assert!(plan.advance() && plan.can_roll_back() && plan.advance() && !plan.can_roll_back());
        for pods in
            ["fd00:244::/56", "fd00:244::/56,10.244.0.0/16", "10.245.0.0/16,fd00:244::/56", "10.244.0.0/16"]
        {
            assert!(networks(pods).unwrap_err().contains("the cluster has 10.244.0.0/16"), "{pods}");
        }
    }

    #[test]
    fn both_endpoints_are_served_until_the_last_stage() {
        let to =
            |ip: &str| plan(ChangeRequest::Endpoint(Some(format!("https://{ip}:6443")), ip.parse().ok()));
        let served = |one: &Cluster| (one.virtual_addresses().len(), one.settings.tls_san.len());
        assert_eq!(
            rest(to("10.0.0.101").unwrap().unwrap()).iter().map(served).collect::<Vec<_>>(),
            [(2, 2), (2, 2), (1, 0)]
        );
        assert!(to("10.0.0.100").unwrap().is_none());
        assert!(to("10.0.1.100").unwrap_err().contains("last byte"));
    }
}
