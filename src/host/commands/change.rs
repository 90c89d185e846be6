//! `trireme change`: adds an IP family, or changes the tunnel of pods or the API's endpoint, in a running cluster.
//!
//! Invariants:
//! - Hosts that take part are never more than one stage apart, and neighboring stages work together.
//! - A new tunnel or endpoint is tested from every host before any host uses it.
//! - The plan is in the cluster, so any master can resume it or roll it back.

mod host;
mod link;

use cluster::{
    api::{connect_locally, shared_endpoint, within_timeout},
    change_plan,
    info::{self, CHANGE, ClusterInfo},
    nodes,
};
use host_base::{Consent, DryRun, Error, Result, Steps, error::warn, os::address, printable};
use host_config::{
    change::{ChangeRequest, Plan, State},
    components::{Cluster, Role, is_master_address},
    settings::{SafeDefault, Tunnel},
    setup::Setup,
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::{Api, Client, ResourceExt, api::DeleteParams};
use machine::{records::setup, virtual_ip::unused_address};
use meta::network::{Ranges, is_behind_nat, tunnel_address};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::{
    hold, init,
    rolling::{Rollout, Ssh, Target},
};
pub(crate) use host::HostRequest;
pub(crate) use link::{Link, request_file};

const UNFINISHED: &str = "a change is unfinished: run trireme change with --resume or --roll-back";

/// The flags of `trireme change`.
#[derive(clap::Args, Clone, Debug, Default)]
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
    /// Perform the request on the standard input, which this command sends to each host.
    #[arg(long, hide = true, group = "what")]
    pub take: bool,
    /// Perform the request that this host's agent has taken.
    #[arg(long, hide = true, group = "what")]
    pub answer: bool,
    /// Do not ask for confirmation.
    #[arg(long, short)]
    pub yes: bool,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
    /// Reach the other hosts as root with this SSH command, such as "ssh -l root", and not through the API. Use it if a
    /// host has lost the API.
    #[arg(long, value_name = "COMMAND")]
    pub ssh: Option<String>,
}

/// Runs a change on all hosts. Returns the message for the operator.
pub(crate) fn change(flags: &ChangeFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    if flags.take {
        return link::take(handle);
    }
    if flags.answer {
        return link::answer(handle);
    }
    hold::exclusively(flags.plan, steps, handle, || change_cluster(&setup::read()?, flags, steps, handle))
}

fn change_cluster(setup: &Setup, flags: &ChangeFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    // The requests of this run would replace those of one that is still at work.
    if !flags.resume
        && !flags.roll_back
        && matches!(handle.block_on(within_timeout(load(setup))), Ok(Some(_)))
    {
        return Err(Error::Refused(UNFINISHED.into()));
    }
    let run = Run::new(setup, flags.ssh.clone().map(|command| Ssh { command }), steps, handle)?;
    let plan = run.plan(flags)?;
    if flags.pod_tunnel.is_some_and(|tunnel| tunnel != Tunnel::Wireguard) && !flags.plan.dry_run {
        run.decline_wireguard()?;
    }
    let Some(plan) = plan else { return Ok("\nThe cluster has that already.\n".into()) };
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

/// Turns WireGuard on in a cluster without a tunnel, or goes on with that. After a failure, the change is taken back.
pub(crate) fn encrypt(setup: &Setup, steps: &Steps, handle: &Handle) -> Result<()> {
    let run = Run::new(setup, None, steps, handle)?;
    let perform = |plan: Plan| {
        let plan = Mutex::new(plan);
        let Err(error) = run.perform(&plan) else { return Ok(()) };
        warn(
            plan.into_inner()
                .rolled_back()
                .map_err(Error::Refused)
                .and_then(|back| run.perform(&back.into())),
        );
        Err(error)
    };
    match handle.block_on(load(setup))? {
        Some(plan) if plan.encrypts() => perform(plan)?,
        Some(_) => return Err(Error::Refused(UNFINISHED.into())),
        None => {}
    }
    let flags = ChangeFlags { pod_tunnel: Some(Tunnel::Wireguard), yes: true, ..ChangeFlags::default() };
    run.begin(&flags)?.map_or(Ok(()), perform)
}

/// The plan of the change that is unfinished.
async fn load(setup: &Setup) -> Result<Option<Plan>> {
    change_plan::read(&connect_locally(&setup.host).await?).await
}

/// One run of the command on a master.
struct Run<'a> {
    setup: &'a Setup,
    hosts: Rollout,
    /// The workers that are off. Their agents follow the settings later.
    absent: Vec<String>,
    link: Link<'a>,
    steps: &'a Steps,
    handle: &'a Handle,
}

impl<'a> Run<'a> {
    /// Reaches all hosts, but for workers that are off.
    fn new(setup: &'a Setup, ssh: Option<Ssh>, steps: &'a Steps, handle: &'a Handle) -> Result<Self> {
        let link = Link { own: &setup.host, ssh, handle };
        let mut absent = Vec::new();
        let ping = |target: &Target| match link.ping(target) {
            Err(_) if target.role == Role::Worker && !target.is_ready => {
                absent.push(target.name.clone());
                Ok(())
            }
            done => done,
        };
        let mut hosts = steps.step("the hosts", |_| Rollout::begin_with(setup, "", handle, ping))?;
        hosts.leave_out(&absent);
        Ok(Self { setup, hosts, absent, link, steps, handle })
    }

    /// Records the operator's choice, so that the masters do not turn WireGuard on again.
    fn decline_wireguard(&self) -> Result<()> {
        let change = |info: &mut ClusterInfo| {
            let mut settings = self.cluster(info).settings;
            settings.declined.insert(SafeDefault::Wireguard);
            info.settings = Some(settings);
        };
        self.handle.block_on(async { info::update(&self.client().await?, change).await.map(drop) })
    }

    /// The plan to perform; `None` if there is nothing to change.
    fn plan(&self, flags: &ChangeFlags) -> Result<Option<Plan>> {
        let plan = match self.handle.block_on(load(self.setup))? {
            Some(plan) if flags.roll_back => plan.rolled_back(),
            Some(plan) if flags.resume => Ok(plan),
            Some(_) => Err(UNFINISHED.into()),
            None if flags.resume || flags.roll_back => Err("no change is unfinished".into()),
            None => return self.begin(flags),
        };
        let plan = plan.map_err(Error::Refused)?;
        self.check_absent(&plan).map(|()| Some(plan))
    }

    /// Fails unless the workers that are off can follow by themselves.
    fn check_absent(&self, plan: &Plan) -> Result<()> {
        let (from, to) = (plan.first(), plan.last());
        for node in self.nodes()?.iter().filter(|node| self.absent.contains(&node.name_any())) {
            let name = node.name_any();
            let why = if plan.unconfirmed.as_ref() == Some(&name) {
                "this change may be the cause"
            } else if from.endpoint != to.endpoint {
                "would not find the cluster at another endpoint"
            } else if from.pod_tunnel != to.pod_tunnel && is_behind_nat(node) {
                "needs WireGuard behind its NAT"
            } else {
                self.steps.progress().note(&format!("{name} does not answer, and follows when it is back"));
                continue;
            };
            return Err(Error::Refused(format!(
                "{name} does not answer, and {why}. Nothing was changed: bring it back, reach it with --ssh, or run \
                 trireme remove {name}"
            )));
        }
        Ok(())
    }

    /// Makes a new plan, checks all hosts for it, and announces it.
    fn begin(&self, flags: &ChangeFlags) -> Result<Option<Plan>> {
        let info = self.handle.block_on(async { ClusterInfo::get(&self.client().await?).await })?;
        let now = State::of(&self.cluster(&info), shared_endpoint(self.setup)?);
        let Some(plan) = Plan::new(now, self.request(flags)?).map_err(Error::Refused)? else {
            return Ok(None);
        };
        self.check_absent(&plan)?;
        self.steps.step("checks", |progress| {
            let request = HostRequest::Check { from: plan.first().clone(), to: plan.last().clone() };
            let notes = self
                .send_all(|_| Some(request.clone()))
                .map_err(|error| Error::Refused(format!("nothing was changed, because of {error}")))?;
            let consent = flags.plan.consent(Consent { yes: flags.yes });
            let changes = [plan.announcement(), notes].concat();
            if plan.adds_family() {
                consent.insist(&changes, progress)
            } else {
                consent.ask(&changes, progress)
            }
        })?;
        Ok(Some(plan))
    }

    /// The URL, unless it is only that of one master.
    fn shared(&self, url: String) -> Option<String> {
        Some(url).filter(|url| !is_master_address(url, &self.setup.cluster.masters))
    }

    fn request(&self, flags: &ChangeFlags) -> Result<ChangeRequest> {
        if let Some(tunnel) = flags.pod_tunnel {
            return Ok(ChangeRequest::Tunnel(tunnel));
        }
        if let Some((pods, services)) = flags.pod_network.zip(flags.service_network) {
            return Ok(ChangeRequest::Networks(pods, services));
        }
        let given = flags.endpoint.as_deref().filter(|text| *text != "none");
        let Some(url) = self.shared(init::endpoint(given, self.setup.host.address)?) else {
            return Ok(ChangeRequest::Endpoint(None, None));
        };
        let present = address::resolve(&url).map(|server| server.ip());
        let virtual_address = match self.setup.cluster.virtual_address {
            Some(own) if present == Some(own) => Some(own),
            _ => unused_address(&url)?,
        };
        Ok(ChangeRequest::Endpoint(Some(url), virtual_address))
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
        let request = HostRequest::Apply { from: from.clone(), to: to.clone(), servers };
        self.due_hosts(step, from, to).for_each_host(step.title(), self.steps, self.handle, |target| {
            // Until it has changed, a master keeps publishing whether the cluster has an endpoint.
            self.publish(to)?;
            plan.lock().unconfirmed = Some(target.name.clone());
            self.save(&plan.lock())?;
            self.link.send(target, &request)?;
            plan.lock().unconfirmed = None;
            plan.lock().done.push(target.name.clone());
            self.save(&plan.lock())
        })?;
        self.publish(to)
    }

    /// Tests the tunnel or the endpoint that hosts are about to use.
    fn test(&self, from: &State, to: &State) -> Result<()> {
        if let Some(url) = to.endpoint.as_ref().filter(|_| from.endpoint != to.endpoint) {
            let request = HostRequest::TestEndpoint(url.clone());
            self.steps
                .step("all hosts reach the new endpoint", |_| self.send_all(|_| Some(request.clone())))?;
        } else if from.pod_tunnel != to.pod_tunnel {
            let address = |node: &Node| Some((node.name_any(), tunnel_address(node)?));
            let mut nodes: Vec<_> = self.nodes()?.iter().filter_map(address).collect();
            nodes.retain(|(name, _)| !self.absent.contains(name));
            // A master that is not a Node has its own address in WireGuard.
            let masters =
                self.setup.cluster.servers().into_iter().map(|master| (master.name, master.address));
            let masters = masters.filter(|_| to.pod_tunnel == Tunnel::Wireguard);
            let senders: Vec<_> = nodes.iter().cloned().chain(masters).collect();
            let request = |target: &Target| {
                let own = senders.iter().find(|(name, _)| *name == target.name)?.1;
                Some(HostRequest::TestTunnel { tunnel: to.pod_tunnel, own, nodes: nodes.clone() })
            };
            self.steps.step("the new tunnel works between all hosts", |_| self.send_all(request))?;
        }
        Ok(())
    }

    fn nodes(&self) -> Result<Vec<Node>> {
        self.handle.block_on(async { nodes::list(&self.client().await?).await })
    }

    /// Gives each host its request, and returns the lines that they print. The first error names its host.
    fn send_all(&self, request: impl Fn(&Target) -> Option<HostRequest>) -> Result<Vec<String>> {
        let mut lines = Vec::new();
        for (target, request) in
            self.hosts.targets().iter().filter_map(|target| Some((target, request(target)?)))
        {
            let text = self
                .link
                .send(target, &request)
                .map_err(|error| Error::Refused(format!("{}: {error}", target.name)))?;
            lines.extend(text.lines().map(|line| format!("{}: {}", target.name, printable(line))));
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
            let had_wireguard = cluster.settings.pod_tunnel == Tunnel::Wireguard;
            state.apply_to(&mut cluster);
            if had_wireguard && state.pod_tunnel != Tunnel::Wireguard {
                info.wireguard_ended = Some(Timestamp::now());
            }
            info.set_endpoint(&url, &cluster);
            info.settings = Some(cluster.settings);
        };
        self.handle.block_on(async { info::update(&self.client().await?, change).await.map(drop) })
    }

    fn save(&self, plan: &Plan) -> Result<()> {
        self.handle.block_on(async { change_plan::write(&self.client().await?, plan).await })
    }

    async fn maps(&self) -> Result<Api<ConfigMap>> {
        Ok(Api::namespaced(self.client().await?, "kube-system"))
    }

    /// A new client each time, because this master restarts too.
    async fn client(&self) -> Result<Client> {
        connect_locally(&self.setup.host).await
    }
}
