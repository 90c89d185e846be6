//! `trireme reboot`: drains and reboots hosts, one at a time, with this master last.
//!
//! Invariants:
//! - No master is rebooted while the quorum depends on it because another is down.
//! - The next host follows only when all hosts and all controllers' pods that were ready are ready again.

use std::{collections::BTreeMap, time::Duration};

use cluster::{
    api::{connect_locally, poll, retry},
    drain::{self, Pace},
    reboot::{self, Boot},
    turns,
};
use host_base::{DryRun, Error, Result, Steps, consent::confirm, error::warn};
use host_config::{components::Role, setup::Setup};
use kube::{Client, ResourceExt};
use tokio::{runtime::Handle, task::block_in_place};
use volume_manager::departure::{MOVE_TIMEOUT, claims_on};

use crate::{
    commands::{
        change::{HostRequest, Link},
        rolling::{Rollout, Target},
    },
    status,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The flags of `trireme reboot`.
#[derive(clap::Args, Clone, Debug)]
pub struct RebootFlags {
    /// Names of the hosts [default: all that are ready].
    pub hosts: Vec<String>,
    /// Reboot only the hosts whose updates ask for it, by the file /run/reboot-required.
    #[arg(long)]
    pub if_required: bool,
    /// Time limit for each host's drain, for its reboot, and for its pods to become ready.
    #[arg(long, value_parser = serve::flags::duration, default_value = "15m")]
    pub timeout: Duration,
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
}

/// One run of the command.
struct Run<'a> {
    setup: &'a Setup,
    client: Client,
    link: Link<'a>,
    timeout: Duration,
    steps: &'a Steps,
}

pub(crate) fn reboot(flags: &RebootFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let setup = &Setup::read()?;
    let own = Target::local(setup);
    let mut hosts = Rollout::begin_with(setup, "", handle, |_| Ok(()))?;
    let client = handle.block_on(connect_locally(&setup.host))?;
    let run = Run {
        setup,
        client,
        link: Link { own: &setup.host, ssh: None, handle },
        timeout: flags.timeout,
        steps,
    };
    let boots = steps.step("the hosts", |_| run.choose(hosts.targets(), flags))?;
    hosts.retain(|target| boots.contains_key(&target.name) && target.name != own.name);
    let names = hosts.targets().iter().chain([&own]).map(|target| &*target.name);
    let names: Vec<&str> = names.filter(|name| boots.contains_key(*name)).collect();
    if names.is_empty() {
        return Ok("\nNo host needs a reboot.\n".into());
    }
    let effects = run.effects(&names)?;
    if flags.plan.dry_run {
        return Ok(DryRun::report(effects));
    }
    confirm(&effects.join("\n"), flags.yes)?;
    let _reservation = handle.block_on(turns::reserve_alone())?;
    let take_turn = || handle.block_on(turns::take_if_free(&run.client, &own.name));
    take_turn()?;
    hosts.for_each_host("is rebooted", steps, handle, |target| {
        run.reboot_other(target, &boots[&target.name]).map_err(|error| {
            let later: Vec<&str> = names.iter().copied().skip_while(|name| *name != target.name).collect();
            Error::Refused(format!(
                "{}. To go on with this host, run trireme reboot {}",
                error.with_cause(),
                later.join(" ")
            ))
        })
    })?;
    let Some(boot) = boots.get(&own.name) else { return Ok("\nThe hosts are rebooted.\n".into()) };
    take_turn()?;
    steps.step(&format!("{} is drained", own.name), |_| run.shut_down(&own, boot))?;
    Ok("\nThis host reboots now, and then takes pods again by itself.\n".into())
}

impl Run<'_> {
    /// The hosts to reboot, with the IDs of their present boots.
    fn choose(&self, targets: &[Target], flags: &RebootFlags) -> Result<BTreeMap<String, String>> {
        if let Some(name) =
            flags.hosts.iter().find(|name| !targets.iter().any(|one| one.name == **name && one.is_ready))
        {
            return Err(Error::Refused(format!(
                "the cluster has no ready host {name}: trireme status shows its hosts"
            )));
        }
        let mut boots = BTreeMap::new();
        for target in targets.iter().filter(|one| flags.hosts.is_empty() || flags.hosts.contains(&one.name)) {
            let name = &target.name;
            if !target.is_ready {
                self.steps.progress().note(&format!("warning: {name} is not ready, and is left out"));
                continue;
            }
            let boot = self
                .boot(target)
                .map_err(|why| Error::Refused(format!("{name}: {why}. Nothing was changed")))?;
            if boot.is_reboot_required || !flags.if_required {
                self.check_quorum(target)?;
                boots.insert(name.clone(), boot.id);
            }
        }
        Ok(boots)
    }

    fn boot(&self, target: &Target) -> std::result::Result<Boot, String> {
        let answer =
            self.link.send(target, &HostRequest::DescribeBoot).map_err(|error| error.with_cause())?;
        serde_json::from_str(&answer).map_err(|_| "its answer is invalid".into())
    }

    fn check_quorum(&self, target: &Target) -> Result<()> {
        match target.role {
            Role::Master => self.link.handle.block_on(status::check_spared(self.setup, &target.name)),
            Role::Worker => Ok(()),
        }
    }

    /// The sentences for the operator.
    fn effects(&self, names: &[&str]) -> Result<Vec<String>> {
        let mut lines =
            vec![format!("These hosts are drained and rebooted, one at a time: {}.", names.join(", "))];
        let masters = &self.setup.cluster.masters;
        if masters.len() < 3 && masters.iter().any(|master| names.contains(&&*master.name)) {
            lines.push("The API is down while a master reboots, because there are fewer than three.".into());
        }
        for pod in &self.link.handle.block_on(drain::all_pods(&self.client))? {
            let is_evicted =
                drain::node_of(pod).is_some_and(|node| names.contains(&node)) && drain::is_evictable(pod);
            if is_evicted && pod.owner_references().is_empty() {
                lines.push(format!(
                    "The pod {} is deleted, and no controller replaces it.",
                    drain::full_name(pod)
                ));
            }
        }
        Ok(lines)
    }

    fn shut_down(&self, target: &Target, boot: &str) -> Result<()> {
        let handle = self.link.handle;
        handle.block_on(reboot::cordon(&self.client, &target.name, boot))?;
        let drained = self.drain(&target.name).and_then(|()| self.check_quorum(target));
        drained
            .inspect_err(|_| warn(handle.block_on(reboot::uncordon(&self.client, &target.name, |_| true))))?;
        self.link.send(target, &HostRequest::Reboot(boot.into())).map(drop)
    }

    fn drain(&self, name: &str) -> Result<()> {
        let Self { client, link, .. } = self;
        link.handle.block_on(drain::drain(
            client,
            name,
            Pace::KeepingOneReady,
            self.timeout,
            &mut self.steps.progress(),
        ))?;
        // A claim without a pod stays.
        let have_moved = async || {
            claims_on(client, name).await.ok().filter(|all| all.iter().all(|one| !one.has_standby)).ok_or(())
        };
        let _ = link.handle.block_on(retry(MOVE_TIMEOUT, have_moved));
        Ok(())
    }

    fn reboot_other(&self, target: &Target, boot: &str) -> Result<()> {
        let pods = || self.link.handle.block_on(drain::all_pods(&self.client));
        let healthy = drain::healthy_controllers(&pods()?);
        self.shut_down(target, boot)?;
        self.wait("its next boot", || {
            if self.boot(target)?.id == boot { Err("it has not shut down".into()) } else { Ok(()) }
        })?;
        self.wait("the pods", || drain::check_healthy(&pods().map_err(|error| error.with_cause())?, &healthy))
    }

    fn wait(&self, what: &str, check: impl Fn() -> std::result::Result<(), String>) -> Result<()> {
        let mut progress = self.steps.progress();
        // A check blocks on requests of its own.
        let attempt = async || block_in_place(&check);
        self.link.handle.block_on(poll(what, self.timeout, POLL_INTERVAL, &mut progress, attempt))
    }
}
