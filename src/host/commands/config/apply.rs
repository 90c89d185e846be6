//! `trireme config apply`, and the restart with which a host follows the cluster's settings.

use backup::shared::{self, Take};
use cluster::{
    api,
    info::{self, ClusterInfo},
    turns,
};
use host_base::{DryRun, Error, Result, StepProgress, Steps, error::warn};
use host_config::{
    components::Role,
    paths::CONFIG,
    settings::{NetworkPlugin, Settings},
    setup::{Setup, spares_master},
    sources::Sources,
    table::{self, Change, Difference, Key},
    units::Unit,
};
use kube::ResourceExt;
use machine::{
    converge::Lock,
    records::{
        applied::{Applied, published_keys},
        last_known_good::LastKnownGood,
        setup,
    },
    sources,
};
use meta::network::is_behind_nat;
use tokio::runtime::Handle;

use super::check::{missing_taints, node_addresses, unapplied, validate, warnings};
use crate::{
    launch::{check, request::Request},
    restart, status,
};

/// The flags of `trireme config apply`.
#[derive(clap::Args, Clone, Debug)]
pub struct ApplyFlags {
    /// On a master, apply all cluster options of the file, and not only those that were edited since the last time.
    /// Also write kube-public/cluster-info again if it is missing or invalid.
    #[arg(short, long)]
    pub force: bool,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
}

pub(super) fn apply(flags: &ApplyFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let sources = sources::for_command()?;
    let setup = setup::read()?;
    let keys = match setup.host.role() {
        Role::Worker => Vec::new(),
        Role::Master if flags.force => Applied::default().edited(&sources),
        Role::Master => Applied::read(&setup).edited(&sources),
    };
    let is_master = setup.host.is_master();
    let take = if flags.force { Take::All } else { Take::Edited };
    steps.step("checks", |progress| {
        let options = sources.options().unwrap_or_default();
        let has_pool = !options.load_balancer_addresses.is_empty();
        let nodes = has_pool.then(|| handle.block_on(node_addresses(&setup))).flatten();
        warnings(&options, &setup).iter().for_each(|text| progress.note(text));
        check::ensure_valid(&validate(&sources, &setup, &nodes.unwrap_or_default()))?;
        if is_master {
            shared::check(&setup.host, &options.backup, take, handle)?;
        }
        restart::check(&setup)?;
        handle.block_on(check_cluster(&setup, &keys, progress))
    })?;
    let edits = Edits { sources, keys, repairs: flags.force };
    if flags.plan.dry_run {
        return preview(&edits, setup, handle);
    }
    let lock = Lock::wait()?;
    let mut setup = setup::read()?;
    let exchange = |setup: &mut Setup| {
        steps.step("the cluster's settings", |progress| {
            Ok::<_, Error>(handle.block_on(edits.exchange(setup, progress)))
        })
    };
    let mut changes = exchange(&mut setup)?;
    restart::units(&lock, Unit::of(&setup.host), &setup, steps, handle)?;
    // The edits may be what has made the API server work again.
    if changes.is_none() && !edits.keys.is_empty() {
        changes = exchange(&mut setup)?;
    }
    end_turn(&setup, handle);
    check_accepted(&setup)?;
    if changes.is_none() && !edits.keys.is_empty() {
        let why = "the cluster's settings are unchanged: remove the cause of the warning above, and run this command again";
        return Err(Error::Refused(why.into()));
    }
    if is_master && let Err(error) = shared::sync(&setup.host, take, handle) {
        steps.progress().note(&format!(
            "warning: {}; edits of the bucket's options take effect later",
            error.with_cause()
        ));
    }
    let mut text = format!("\n{} runs with its configuration.\n", setup.host.name);
    text.extend(handle.block_on(missing_taints(&edits.sources.options().unwrap_or_default(), &setup)));
    text.extend(changes.iter().flatten().map(|one| format!("The cluster has changed {one}.\n")));
    if needs_restarts(&changes.unwrap_or_default()) {
        text += "The other hosts restart by themselves, one at a time. trireme doctor names those that still wait.\n";
    }
    Ok(text)
}

/// Checks that the cluster is ready for a master's edits and for its restart. An API that does not answer prevents neither.
async fn check_cluster(setup: &Setup, edited: &[&Key], progress: &mut StepProgress) -> Result<()> {
    if setup.host.is_worker() {
        return Ok(());
    }
    let change = api::within_timeout(async { info::change(&api::connect_locally(&setup.host).await?).await });
    if edited.iter().any(|key| key.name == "tls-san") && matches!(change.await, Ok(Some(_))) {
        let why = "an unfinished change would revert tls-san: first run trireme change with --resume or --roll-back";
        return Err(Error::Refused(why.into()));
    }
    let ends_tunnel = sources::current_options().network_plugin == Some(NetworkPlugin::None)
        && edited.iter().any(|key| key.name == "network-plugin");
    if ends_tunnel
        && let Ok(nodes) = status::list_nodes(setup).await
        && let Some(name) = nodes.iter().find(|node| is_behind_nat(node)).map(ResourceExt::name_any)
    {
        let why = "which needs the WireGuard of Trireme's pod network: remove that worker before you set network-plugin";
        return Err(Error::Refused(format!("{name} is behind NAT, {why}")));
    }
    let masters = setup.cluster.masters.len();
    if masters > 2 && !spares_master(status::ready_masters_except(setup, &setup.host.name).await, masters) {
        progress.note(
            "warning: another master is down or lags, so the store may have no quorum while this one restarts",
        );
    }
    Ok(())
}

fn preview(edits: &Edits, mut setup: Setup, handle: &Handle) -> Result<String> {
    let (former, warning) = match handle.block_on(read(&setup)) {
        Ok(settings) => (settings, String::new()),
        Err(error) => (setup.cluster.settings.clone(), format!("warning: {}\n", error.with_cause())),
    };
    setup.cluster.settings = edits.apply_to(&former);
    let changes = table::differences(&former, &setup.cluster.settings);
    let mut actions: Vec<String> = changes.iter().map(|one| format!("change the cluster's {one}")).collect();
    actions.extend(restart::preview(&setup)?);
    actions.extend(needs_restarts(&changes).then(|| "restart the other hosts, one at a time".into()));
    Ok(warning + &DryRun::report(actions))
}

fn needs_restarts(changes: &[Difference]) -> bool {
    changes.iter().any(|one| one.key.change == Change::Restart)
}

/// Restarts a host whose turn it is.
pub(super) fn follow(steps: &Steps, handle: &Handle) -> Result<String> {
    let lock = Lock::wait()?;
    let setup = setup::read()?;
    // A command may have restarted the host meanwhile.
    if Applied::read(&setup).is_outdated(&setup.cluster.settings) {
        warn(Request::correcting(&setup.cluster.settings).and_then(|request| request.save()));
        restart::units(&lock, Unit::of(&setup.host), &setup, steps, handle)?;
        end_turn(&setup, handle);
    }
    Ok(format!("{} runs with the cluster's settings.\n", setup.host.name))
}

fn end_turn(setup: &Setup, handle: &Handle) {
    if setup.host.is_master() {
        handle.block_on(turns::end(&setup.host));
    }
}

async fn read(setup: &Setup) -> Result<Settings> {
    let info = api::within_timeout(info::get_as_host(&setup.host)).await?;
    Ok(info.settings.unwrap_or_else(|| setup.cluster.settings.clone()))
}

/// The keys of a host's file that go into the cluster's settings.
struct Edits {
    sources: Sources,
    keys: Vec<&'static Key>,
    /// Whether a missing or invalid cluster-info is written again.
    repairs: bool,
}

impl Edits {
    fn apply_to(&self, settings: &Settings) -> Settings {
        table::overlay(settings, &self.sources.options().unwrap_or_default(), self.keys.iter().copied())
    }

    /// Gives the cluster the edits, and `setup` the result. Returns the changes, or `None` if the API does not answer.
    async fn exchange(&self, setup: &mut Setup, progress: &mut StepProgress) -> Option<Vec<Difference>> {
        let former = match setup.host.role() {
            Role::Master => self.publish(setup, progress).await,
            Role::Worker => read(setup).await,
        };
        setup.cluster.settings = self.apply_to(former.as_ref().unwrap_or(&setup.cluster.settings));
        if let Err(error) = &former {
            progress.note(&format!("warning: {}; the file is applied only to this host", error.with_cause()));
        }
        unapplied(&self.sources, setup).iter().for_each(|text| progress.note(text));
        Some(table::differences(&former.ok()?, &setup.cluster.settings))
    }

    /// Takes the turn in the same write, so that this master tries the settings first. Returns the former ones.
    async fn publish(&self, setup: &Setup, progress: &mut StepProgress) -> Result<Settings> {
        let client = api::connect(&setup.host.paths.admin_conf()).await?;
        if self.repairs {
            api::within_timeout(info::repair(&client, setup)).await?;
        }
        let mut former = Settings::default();
        let change = |info: &mut ClusterInfo| {
            former = info.settings.take().unwrap_or_else(|| setup.cluster.settings.clone());
            needs_restarts(&table::differences(&former, info.settings.insert(self.apply_to(&former))))
        };
        turns::take(&client, &setup.host.name, progress, change).await?;
        warn(Applied::update(setup, |applied| applied.file = published_keys(&self.sources)));
        Ok(former)
    }
}

/// Fails if a unit has gone back to its last working configuration.
fn check_accepted(setup: &Setup) -> Result<()> {
    let rejected = Unit::of(&setup.host).iter().find_map(|unit| LastKnownGood::read(unit.name()).rejected);
    let Some(why) = rejected else { return Ok(()) };
    Err(Error::Refused(format!(
        "{why}, so this host runs with its last working configuration. journalctl -u trireme -u kubelet has the \
         cause: correct {CONFIG}, and run this command again"
    )))
}
