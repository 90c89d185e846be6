//! `trireme change`: adds an IP family, or changes the tunnel of pods or the API's endpoint, in a running cluster.
//!
//! Invariants:
//! - Hosts are never more than one stage apart, and neighboring stages work together.
//! - A new tunnel or endpoint is tested from every host before any host uses it.
//! - The plan is in the cluster, so any master can resume it or roll it back.

mod host;
mod plan;

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams},
};
use meta::network::{Ranges, tunnel_address};
use parking_lot::Mutex;
use serde_json::json;
use tokio::runtime::Handle;

use crate::{
    Consent, DryRun, Error, Result, Steps,
    cluster::{
        api::{apply, connect_locally, shared_endpoint},
        info::{self, CHANGE, ClusterInfo},
    },
    commands::{
        init,
        rolling::{self, Rollout, Ssh, Target},
    },
    config::{
        balancer,
        components::{Cluster, Role, is_master_address},
        settings::Tunnel,
        setup::Setup,
    },
    os::address,
};
use host::Order;
use plan::{Plan, State, Wish};

/// The key of the plan in its ConfigMap.
const KEY: &str = "plan";

/// The flags of `trireme change`.
#[derive(clap::Args, Clone, Debug)]
#[command(group(clap::ArgGroup::new("what").required(true)))]
pub struct ChangeFlags {
    /// New tunnel for the traffic of pods between nodes.
    #[arg(long, value_enum, group = "what")]
    pub pod_tunnel: Option<Tunnel>,
    /// Address ranges of pods: the present one, a comma, and one of the other IP family.
    #[arg(long, value_name = "CIDR,CIDR", group = "what", requires = "service_network")]
    pub pod_network: Option<Ranges>,
    /// Address ranges of Services: the present one, a comma, and one of the other IP family.
    #[arg(long, value_name = "CIDR,CIDR", requires = "pod_network")]
    pub service_network: Option<Ranges>,
    /// New endpoint of the API, as for `trireme init`, or "none".
    #[arg(long, value_name = "HOST[:PORT]", group = "what")]
    pub endpoint: Option<String>,
    /// Continue a change that was interrupted.
    #[arg(long, group = "what")]
    pub resume: bool,
    /// Take back a change that was interrupted.
    #[arg(long, group = "what")]
    pub roll_back: bool,
    /// Perform the order on the standard input, which this command sends to each host.
    #[arg(long, hide = true, group = "what")]
    pub take: bool,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    pub yes: bool,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
    /// SSH access to the other hosts.
    #[command(flatten)]
    pub ssh: Ssh,
}

/// Runs a change on all hosts. Returns the message for the operator.
pub(crate) fn change(flags: &ChangeFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    if flags.take {
        return host::take(handle);
    }
    let setup = Setup::read()?;
    let hosts = steps.step("the hosts", |_| Rollout::begin(&setup, &flags.ssh, "", handle))?;
    let run = Run { setup, hosts, ssh: &flags.ssh, steps, handle };
    let Some(plan) = run.plan(flags)? else { return Ok("\nThe cluster has that already.\n".into()) };
    if flags.plan.dry_run {
        return Ok(DryRun::report(run.preview(plan)));
    }
    let plan = Mutex::new(plan);
    run.perform(&plan).map_err(|error| {
        let back = if plan.lock().can_roll_back() {
            ", or take it back with trireme change --roll-back"
        } else {
            ""
        };
        Error::Refused(format!("{}. Go on with trireme change --resume{back}", error.with_cause()))
    })?;
    Ok(format!("\n{}\n", plan.lock().conclusion()))
}

/// One run of the command on a master.
struct Run<'a> {
    setup: Setup,
    hosts: Rollout,
    ssh: &'a Ssh,
    steps: &'a Steps,
    handle: &'a Handle,
}

impl Run<'_> {
    /// The plan to perform; `None` if there is nothing to change.
    fn plan(&self, flags: &ChangeFlags) -> Result<Option<Plan>> {
        let (saved, is_continued) = (self.load()?, flags.resume || flags.roll_back);
        match saved {
            Some(plan) if flags.roll_back => plan.rolled_back().map(Some).map_err(Error::Refused),
            Some(plan) if flags.resume => Ok(Some(plan)),
            Some(_) => Err(Error::Refused(
                "a change is unfinished: run trireme change with --resume or --roll-back".into(),
            )),
            None if is_continued => Err(Error::Refused("no change is unfinished".into())),
            None => self.begin(flags),
        }
    }

    /// Makes a new plan, checks all hosts for it, and announces it.
    fn begin(&self, flags: &ChangeFlags) -> Result<Option<Plan>> {
        let info = self.handle.block_on(async { ClusterInfo::get(&self.client().await?).await })?;
        let now = State::of(&self.cluster(&info), shared_endpoint(&self.setup)?);
        let Some(plan) = Plan::new(now, self.wish(flags)?).map_err(Error::Refused)? else { return Ok(None) };
        self.steps.step("checks", |progress| {
            let order = Order::Check { from: plan.first().clone(), to: plan.last().clone() };
            let notes = self
                .tell_all(|_| Some(order.clone()))
                .map_err(|error| Error::Refused(format!("nothing was changed, because of {error}")))?;
            flags
                .plan
                .consent(Consent { yes: flags.yes })
                .ask(&[plan.announcement(), notes].concat(), progress)
        })?;
        Ok(Some(plan))
    }

    /// The URL, unless it is only that of one master.
    fn shared(&self, url: String) -> Option<String> {
        Some(url).filter(|url| !is_master_address(url, &self.setup.cluster.masters))
    }

    fn wish(&self, flags: &ChangeFlags) -> Result<Wish> {
        if let Some(tunnel) = flags.pod_tunnel {
            return Ok(Wish::Tunnel(tunnel));
        }
        if let Some((pods, services)) = flags.pod_network.zip(flags.service_network) {
            return Ok(Wish::Networks(pods, services));
        }
        let given = flags.endpoint.as_deref().filter(|text| *text != "none");
        let Some(url) = self.shared(init::endpoint(given, self.setup.host.address)?) else {
            return Ok(Wish::Endpoint(None, None));
        };
        let present = address::resolve(&url).map(|server| server.ip());
        let virtual_address = match self.setup.cluster.virtual_address {
            Some(own) if present == Some(own) => Some(own),
            _ => balancer::unused_address(&url)?,
        };
        Ok(Wish::Endpoint(Some(url), virtual_address))
    }

    fn perform(&self, plan: &Mutex<Plan>) -> Result<()> {
        loop {
            self.save(&plan.lock())?;
            let step = plan.lock().clone();
            if let Some((from, to)) = step.current() {
                self.roll_out(&step, from, to, plan)?;
            }
            if let Some((from, to)) = step.next_to_test() {
                self.test(from, to)?;
            }
            if !plan.lock().advance() {
                let deleted = async { Ok(self.maps().await?.delete(CHANGE, &DeleteParams::default()).await) };
                return self
                    .handle
                    .block_on(deleted)
                    .and_then(|done| done.map(drop).map_err(Error::api("delete the plan")));
            }
        }
    }

    /// The restarts that remain of a plan.
    fn preview(&self, mut plan: Plan) -> Vec<String> {
        let mut actions = Vec::new();
        loop {
            if let Some((from, to)) = plan.current() {
                actions.extend(self.due_hosts(&plan, from, to).preview(plan.title()));
            }
            if !plan.advance() {
                return actions;
            }
        }
    }

    /// The hosts that the present step of a plan has yet to restart.
    fn due_hosts(&self, step: &Plan, from: &State, to: &State) -> Rollout {
        let all = self.hosts.targets().iter();
        let spared = all.filter(|host| host.role == Role::Worker && !from.matters_to_workers(to));
        let mut hosts = self.hosts.clone();
        hosts.skip(&spared.map(|host| host.name.clone()).chain(step.done.clone()).collect::<Vec<_>>());
        hosts
    }

    /// Brings the hosts of the present step of a plan from one state to the next.
    fn roll_out(&self, step: &Plan, from: &State, to: &State, plan: &Mutex<Plan>) -> Result<()> {
        let servers = self.setup.cluster.servers().iter().map(|master| master.address).collect();
        let order = Order::Apply { from: from.clone(), to: to.clone(), servers };
        self.due_hosts(step, from, to).for_each_host(step.title(), self.steps, self.handle, |target| {
            // Until it has changed, a master keeps publishing whether the cluster has an endpoint.
            self.publish(to)?;
            self.tell(target, &order)?;
            plan.lock().done.push(target.name.clone());
            self.save(&plan.lock())
        })?;
        self.publish(to)
    }

    /// Tests the tunnel or the endpoint that hosts are about to use.
    fn test(&self, from: &State, to: &State) -> Result<()> {
        if let Some(url) = to.endpoint.as_ref().filter(|_| from.endpoint != to.endpoint) {
            let order = Order::TestEndpoint(url.clone());
            self.steps
                .step("all hosts reach the new endpoint", |_| self.tell_all(|_| Some(order.clone())))?;
        } else if from.pod_tunnel != to.pod_tunnel {
            let nodes = self.handle.block_on(self.tunnel_addresses())?;
            let order = |target: &Target| {
                let own = nodes.iter().find(|(name, _)| *name == target.name)?.1;
                Some(Order::TestTunnel { tunnel: to.pod_tunnel, own, nodes: nodes.clone() })
            };
            self.steps.step("the new tunnel works between all nodes", |_| self.tell_all(order))?;
        }
        Ok(())
    }

    async fn tunnel_addresses(&self) -> Result<Vec<(String, IpAddr)>> {
        let nodes = Api::<Node>::all(self.client().await?).list(&ListParams::default()).await;
        let nodes = nodes.map_err(Error::api("list nodes"))?;
        Ok(nodes.iter().filter_map(|node| Some((node.name_any(), tunnel_address(node)?))).collect())
    }

    fn tell(&self, target: &Target, order: &Order) -> Result<String> {
        rolling::execute(self.ssh, target, "trireme change --take", json!(order).to_string().as_bytes())
    }

    /// Gives each host its order, and returns the lines that they print. The first error names its host.
    fn tell_all(&self, order: impl Fn(&Target) -> Option<Order>) -> Result<Vec<String>> {
        let mut lines = Vec::new();
        for (target, order) in self.hosts.targets().iter().filter_map(|target| Some((target, order(target)?)))
        {
            let text = self
                .tell(target, &order)
                .map_err(|error| Error::Refused(format!("{}: {error}", target.name)))?;
            lines.extend(
                text.lines().map(|line| format!("{}: {}", target.name, line.replace(char::is_control, " "))),
            );
        }
        Ok(lines)
    }

    /// This master's view of the cluster, with the published settings.
    fn cluster(&self, info: &ClusterInfo) -> Cluster {
        let settings = info.settings.as_ref().unwrap_or(&self.setup.cluster.settings).clone();
        Cluster { settings, ..self.setup.cluster.clone() }
    }

    /// Writes a state to cluster-info.
    fn publish(&self, state: &State) -> Result<()> {
        let url = state.endpoint.clone().unwrap_or_else(|| self.setup.nearest_server());
        let change = |info: &mut ClusterInfo| {
            let mut cluster = self.cluster(info);
            state.apply_to(&mut cluster);
            info.set_endpoint(&url, &cluster);
            info.settings = Some(cluster.settings);
        };
        self.handle.block_on(async { info::update(&self.client().await?, change).await.map(drop) })
    }

    fn load(&self) -> Result<Option<Plan>> {
        let map = self.handle.block_on(async {
            self.maps().await?.get_opt(CHANGE).await.map_err(Error::api("read the plan"))
        })?;
        let text = map.map(|map| map.data.unwrap_or_default().remove(KEY).unwrap_or_default());
        let plan = text.map(|text| serde_json::from_str(&text)).transpose();
        plan.map_err(Error::api(format!("parse the ConfigMap kube-system/{CHANGE}")))
    }

    fn save(&self, plan: &Plan) -> Result<()> {
        let (metadata, data) =
            (json!({"name": CHANGE, "namespace": "kube-system"}), json!({KEY: json!(plan).to_string()}));
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
        self.handle.block_on(async { apply(&self.client().await?, &map.to_string()).await })
    }

    async fn maps(&self) -> Result<Api<ConfigMap>> {
        Ok(Api::namespaced(self.client().await?, "kube-system"))
    }

    /// A new client each time, because this master restarts too.
    async fn client(&self) -> Result<Client> {
        connect_locally(&self.setup.host).await
    }
}
