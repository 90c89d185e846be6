//! `trireme reboot`: drains and reboots hosts, one at a time, with this master last.
//!
//! Invariants:
//! - No master is rebooted while the quorum depends on it because another is down.
//! - The next host follows only when all hosts and all controllers' pods that were ready are ready again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use cluster::{
    api::{connect_locally, within_timeout},
    drain::{self, Pace},
    nodes,
    reboot::{self, Boot},
    turns,
};
use host_base::{DryRun, Error, Result, Steps, consent::confirm, error::warn, waiting::poll};
use host_config::{components::Role, setup::Setup};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kube::{Api, Client, ResourceExt};
use machine::records::setup;
use meta::rules::storage::claims_of_pod;
use tokio::{runtime::Handle, task::block_in_place};
use volume_manager::{context::list, departure::MOVE_TIMEOUT, notes};

use crate::{
    status,
    {
        change::{HostRequest, Link},
        rolling::{Rollout, Target},
    },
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
    let setup = &setup::read()?;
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
        let later: Vec<&str> = names.iter().copied().skip_while(|name| *name != target.name).collect();
        let healthy =
            run.reboot_other(target, &boots[&target.name]).map_err(|error| stopped(&error, &later))?;
        let are_ready = || drain::check_healthy(&run.pods().map_err(|error| error.with_cause())?, &healthy);
        run.wait("the pods", are_ready).map_err(|error| stopped(&error, &later[1..]))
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
        if flags.hosts.is_empty() {
            let down = targets.iter().filter(|one| !one.is_ready).map(|one| &*one.name);
            check_returned(down, &self.link.handle.block_on(reboot::cordoned(&self.client))?)?;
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
        for pod in &self.pods()? {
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
        let drained = handle.block_on(self.drain(&target.name)).and_then(|()| self.check_quorum(target));
        drained
            .inspect_err(|_| warn(handle.block_on(reboot::uncordon(&self.client, &target.name, |_| true))))?;
        self.link.send(target, &HostRequest::Reboot(boot.into())).map(drop)
    }

    async fn drain(&self, name: &str) -> Result<()> {
        let (client, mut progress) = (&self.client, self.steps.progress());
        let mut pods = nodes::pods(client, name).await?;
        Box::pin(drain::drain(client, name, Pace::KeepingOneReady, self.timeout, &mut progress)).await?;
        // An interrupted run may have evicted a pod whose replacement still waits for its claim.
        pods.extend(drain::all_pods(client).await?);
        let claims = following_claims(&pods);
        let have_moved = async || check_moved(client, name, &claims).await;
        let _ = poll("the claims", MOVE_TIMEOUT, POLL_INTERVAL, &mut progress, have_moved).await;
        Ok(())
    }

    fn pods(&self) -> Result<Vec<Pod>> {
        self.link.handle.block_on(drain::all_pods(&self.client))
    }

    /// Returns the controllers whose pods were ready before.
    fn reboot_other(&self, target: &Target, boot: &str) -> Result<BTreeSet<String>> {
        let healthy = drain::healthy_controllers(&self.pods()?);
        self.shut_down(target, boot)?;
        self.wait("its next boot", || {
            if self.boot(target)?.id == boot { Err("it has not shut down".into()) } else { Ok(()) }
        })?;
        Ok(healthy)
    }

    fn wait(&self, what: &str, check: impl Fn() -> std::result::Result<(), String>) -> Result<()> {
        let mut progress = self.steps.progress();
        // A check blocks on requests of its own.
        let attempt = async || block_in_place(&check);
        self.link.handle.block_on(poll(what, self.timeout, POLL_INTERVAL, &mut progress, attempt))
    }
}

/// Adds the command for the remaining hosts to an error.
fn stopped(error: &Error, remaining: &[&str]) -> Error {
    let why = error.with_cause();
    Error::Refused(match remaining {
        [] => format!("{why}. All hosts are rebooted"),
        _ => format!("{why}. To go on, run trireme reboot {}", remaining.join(" ")),
    })
}

/// Fails if a host is down since an earlier run. With an update that does not boot, each run would lose another one.
fn check_returned<'a>(down: impl IntoIterator<Item = &'a str>, cordoned: &[String]) -> Result<()> {
    match down.into_iter().find(|name| cordoned.iter().any(|one| one == name)) {
        Some(name) => Err(Error::Refused(format!(
            "{name} is not back from its reboot, and nothing was changed: wait for it or repair it, or name the hosts \
             to reboot"
        ))),
        None => Ok(()),
    }
}

/// `NAMESPACE/NAME` of the claims that may follow these pods. A claim without an evicted pod stays.
fn following_claims(pods: &[Pod]) -> BTreeSet<String> {
    let mut claims = BTreeSet::new();
    for pod in pods.iter().filter(|pod| drain::is_evictable(pod)) {
        let namespace = pod.namespace().unwrap_or_default();
        claims.extend(claims_of_pod(pod).iter().map(|claim| format!("{namespace}/{}", claim.name)));
    }
    claims
}

/// Fails if one of these claims has a standby, and is still on the host.
async fn check_moved(
    client: &Client,
    host: &str,
    claims: &BTreeSet<String>,
) -> std::result::Result<(), String> {
    let listed = within_timeout(Box::pin(list(Api::<PersistentVolume>::all(client.clone())))).await;
    for volume in listed.map_err(|error| error.with_cause())? {
        if notes::is_bound(&volume)
            && notes::record(&volume)
                .is_some_and(|record| record.at.host == host && record.standby().is_some())
            && let Some(claim) = notes::claim_name(&volume).filter(|claim| claims.contains(claim))
        {
            return Err(format!("the claim {claim} moves to its standby"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn only_the_claim_of_an_evicted_pod_is_waited_for() {
        let pods = [("db", "Running"), ("report", "Succeeded")].map(|(claim, phase)| {
            let spec = json!({"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]});
            let pod = json!({"metadata": {"namespace": "shop"}, "spec": spec, "status": {"phase": phase}});
            from_value::<Pod>(pod).unwrap()
        });
        assert_eq!(Vec::from_iter(following_claims(&pods)), ["shop/db"]);
    }

    #[test]
    fn only_a_host_that_is_down_since_its_reboot_stops_a_run() {
        let cordoned = ["h2".to_owned()];
        check_returned(["h3"], &cordoned).unwrap();
        assert!(
            check_returned(["h3", "h2"], &cordoned).unwrap_err().to_string().starts_with("h2 is not back")
        );
    }
}
