//! Decides the actions that take the hosts from a survey to the file. Pure.

mod checks;
#[cfg(test)]
mod tests;

use std::fmt;

use host_base::parallel::restart_batches;
use host_config::{
    components::is_master_address,
    options::endpoint_url,
    setup::Setup,
    table::{self, Difference, Home, KEYS, Key, NONE},
};
use serde_json::json;

pub(crate) use self::checks::check_volumes;
use crate::{
    file::{ClusterFile, Keys, Role, options, rows, select},
    survey::{Member, Site, Survey, hashes},
};

pub(crate) enum Action<'a> {
    /// Write the bucket's password to this machine.
    SavePassword,
    /// Give masters the bucket's files.
    Send(Vec<&'a Site>),
    /// Copy the package of this version to all hosts that need it, before any of them changes.
    Copy(Vec<&'a Site>, &'a str),
    /// Install this version on hosts that are in no cluster.
    Install(Vec<&'a Site>, &'a str),
    /// Create the cluster, with these keys in `config.yaml`.
    Create(&'a Site, Keys),
    Join(Vec<&'a Site>),
    /// Add these keys to a master's `config.yaml`, so that the upgrade leaves the safe defaults off that they name.
    Decline(&'a Site, Keys),
    Upgrade(Vec<&'a Site>, &'a str),
    FinishUpgrade,
    Configure(Vec<Configuration<'a>>),
    /// Run `trireme change` with these flags.
    Change(Vec<String>),
    Leave(&'a Site),
    /// Remove a host that has left or is lost, by its name.
    Remove(String),
    WriteKubeconfig,
}

/// The new keys of a host.
#[derive(Clone)]
pub(crate) struct Configuration<'a> {
    pub(crate) site: &'a Site,
    pub(crate) keys: Keys,
    changes: Vec<String>,
    /// Whether the cluster's keys among them replace its settings.
    pub(crate) publishes: bool,
}

impl fmt::Display for Action<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names = |sites: &[&Site]| Vec::from_iter(sites.iter().map(|site| site.name())).join(", ");
        match self {
            Self::SavePassword => f.write_str("save the bucket's password on this machine"),
            Self::Send(sites) => write!(f, "copy the bucket's files to {}", names(sites)),
            Self::Copy(sites, version) => write!(f, "copy {version} to {}", names(sites)),
            Self::Install(sites, version) => write!(f, "install {version} on {}", names(sites)),
            Self::Create(site, _) => write!(f, "create a cluster on {}", site.name()),
            Self::Join(sites) => write!(f, "join {} as {}", names(sites), sites[0].entry.role.name()),
            Self::Decline(site, keys) => {
                write!(
                    f,
                    "note on {} that the cluster keeps its {}",
                    site.name(),
                    Vec::from_iter(keys.keys().cloned()).join(" and ")
                )
            }
            Self::Upgrade(sites, version) => write!(f, "restart {} with {version}", names(sites)),
            Self::FinishUpgrade => f.write_str("restart cluster DNS"),
            Self::Configure(batch) => {
                let each =
                    batch.iter().map(|one| format!("{} to {}", one.site.name(), one.changes.join(", ")));
                write!(f, "restart {}", Vec::from_iter(each).join(" and "))
            }
            Self::Change(flags) => write!(f, "restart all hosts for trireme change {}", flags.join(" ")),
            Self::Leave(site) => write!(f, "drain {}, and delete its cluster data", site.name()),
            Self::Remove(name) => write!(f, "remove {name}, and revoke its credentials"),
            Self::WriteKubeconfig => f.write_str("write the kubeconfig"),
        }
    }
}

/// The error has all reasons why the file cannot be applied.
pub(crate) fn plan<'a>(file: &ClusterFile, survey: &'a Survey) -> Result<Vec<Action<'a>>, Vec<String>> {
    let problems = checks::problems(file, survey);
    if !problems.is_empty() {
        return Err(problems);
    }
    let mut sites: Vec<&Site> = survey.hosts.iter().collect();
    // Masters that are down or lag come first, so that the others' restarts do not cost the quorum.
    sites.sort_by_key(|site| {
        let health = survey.member(site).map(|one| (one.ready, one.is_reliable())).unwrap_or_default();
        (site.entry.role >= Role::Worker, health, site.entry.role)
    });
    let (removed, staying): (Vec<&Site>, Vec<&Site>) =
        sites.into_iter().partition(|site| site.entry.role == Role::Removed);
    let (leaving, lost): (Vec<&Site>, Vec<&Site>) = removed.into_iter().partition(|site| can_leave(site));
    let (members, mut new): (Vec<&Site>, Vec<&Site>) =
        staying.into_iter().partition(|site| site.setup().is_some());

    let mut actions: Vec<Action> =
        lost.iter().filter_map(|site| Some(Action::Remove(survey.member(site)?.name.clone()))).collect();
    actions.extend(survey.files.is_password_unsaved.then_some(Action::SavePassword));
    let lacking =
        members.iter().chain(&new).filter(|site| site.entry.is_master() && !survey.files.are_on(site));
    actions
        .extend(Some(Vec::from_iter(lacking.copied())).filter(|sites| !sites.is_empty()).map(Action::Send));
    actions.extend(packages(file, survey, &members, &new));
    match survey.lead() {
        Some(lead) => {
            actions.extend(
                lead.setup().into_iter().flat_map(|setup| changes(file, setup, survey)).map(Action::Change),
            );
            let changed = members
                .iter()
                .filter_map(|site| configure(file, site, site.entry.address == lead.entry.address));
            let changed: Vec<Configuration> = changed.collect();
            let batches = restart_batches(&changed, |one| one.site.entry.role == Role::Worker);
            actions.extend(batches.into_iter().map(|batch| Action::Configure(batch.to_vec())));
        }
        None => {
            new.sort_by_key(|site| site.facts.unfinished.is_none());
            let first = new.remove(0);
            let settings =
                select(&file.settings, |key| key.name != "endpoint" || file.settings[key.name] != NONE);
            actions
                .push(Action::Create(first, settings.into_iter().chain(first.entry.keys.clone()).collect()));
        }
    }
    // Whether a witness may join depends on the witnesses before it.
    let together =
        new.chunk_by(|one, next| one.entry.role == next.entry.role && one.entry.role != Role::Witness);
    actions.extend(together.map(|sites| Action::Join(sites.to_vec())));
    for site in leaving {
        // A host that was removed while it was lost cannot drain itself any more.
        let member = survey.member(site);
        actions.extend((member.is_some() || site.facts.unfinished.is_some()).then_some(Action::Leave(site)));
        actions.extend(member.map(|member| Action::Remove(member.name.clone())));
    }
    let has_new_endpoint = actions
        .iter()
        .any(|action| matches!(action, Action::Change(flags) if !flags[0].starts_with("--pod")));
    actions.extend((has_new_endpoint || !has_kubeconfig(survey)).then_some(Action::WriteKubeconfig));
    Ok(actions)
}

/// Whether a host answers, and has something of the cluster.
fn can_leave(site: &Site) -> bool {
    site.facts.setup.is_some() || site.facts.unfinished.is_some()
}

fn packages<'a>(
    file: &ClusterFile,
    survey: &'a Survey,
    members: &[&'a Site],
    new: &[&'a Site],
) -> Vec<Action<'a>> {
    let Some(version) = survey.package.as_ref().map(|package| &package.version) else { return Vec::new() };
    let outdated = members.iter().filter(|site| site.facts.version != *version || site.facts.needs_restart);
    let outdated: Vec<&Site> = outdated.copied().collect();
    let batches = restart_batches(&outdated, |site| site.entry.role == Role::Worker);
    let mut actions: Vec<Action> =
        batches.into_iter().map(|sites| Action::Upgrade(sites.to_vec(), version)).collect();
    // Release 1.0.0 has no record of this choice.
    if let Some(decline) =
        survey.lead().and_then(|lead| decline(file, lead)).filter(|_| !version.starts_with("1.0."))
    {
        actions.insert(0, decline);
    }
    let is_unfinished = survey.lead().is_some_and(|lead| lead.facts.needs_dns_restart);
    actions.extend((is_unfinished || !actions.is_empty()).then_some(Action::FinishUpgrade));
    let bare: Vec<&Site> = new.iter().copied().filter(|site| site.facts.version != *version).collect();
    let all = [&outdated[..], &bare].concat();
    if !bare.is_empty() {
        actions.insert(0, Action::Install(bare, version));
    }
    if !all.is_empty() {
        actions.insert(0, Action::Copy(all, version));
    }
    actions
}

/// The file's choices against safe defaults, unless the cluster has recorded them.
fn decline<'a>(file: &ClusterFile, lead: &'a Site) -> Option<Action<'a>> {
    let declined = options(&file.settings).new_cluster_settings().declined;
    let lacking = lead.setup()?.cluster.settings.lacking_defaults();
    let lines = lacking.intersection(&declined).filter_map(|default| default.declined_by());
    let keys: Keys = lines.map(|(key, value)| (key.to_owned(), json!(value))).collect();
    (!keys.is_empty()).then_some(Action::Decline(lead, keys))
}

/// Whether a key's value is that of a host's `config.yaml`, so that the cluster file owns it.
fn is_owned(key: &Key) -> bool {
    matches!(key.home, Home::File(_)) && key.name != "setup"
}

/// The settings that the file names, and that differ from the cluster's.
fn differences(file: &ClusterFile, setup: &Setup) -> Vec<Difference> {
    let now = &setup.cluster.settings;
    table::differences(now, &table::overlay(now, &options(&file.settings), rows(&file.settings)))
}

/// Values of hosts' keys are not shown, because they may be passwords.
fn configure<'a>(file: &ClusterFile, site: &'a Site, is_lead: bool) -> Option<Configuration<'a>> {
    let Site { entry, facts } = site;
    let mut changes = Vec::new();
    for key in KEYS.iter().filter(|key| is_owned(key)) {
        let wanted = entry.keys.get(key.name).filter(|value| **value != json!([]));
        if facts.running.iter().chain([&facts.file]).any(|keys| keys.get(key.name) != wanted) {
            changes.push(format!("{} {}", if wanted.is_some() { "set" } else { "remove" }, key.name));
        }
    }
    let mut settings = differences(file, site.setup()?);
    settings.retain(|one| is_lead && one.key.is_published());
    changes.extend(settings.iter().map(|one| format!("change the cluster's {one}")));
    let publishes = !settings.is_empty();
    // A setting in the host's file may be older than the cluster's, and must not be published again.
    let is_replaced =
        |key: &Key| is_owned(key) || file.settings.contains_key(key.name) || publishes && key.is_published();
    let mut keys = select(&facts.file, |key| !is_replaced(key));
    keys.extend(select(&file.settings, |key| publishes && key.is_published()));
    keys.extend(entry.keys.clone());
    (!changes.is_empty()).then_some(Configuration { site, keys, changes, publishes })
}

/// The flags of each `trireme change`.
fn changes(file: &ClusterFile, setup: &Setup, survey: &Survey) -> Vec<Vec<String>> {
    let differing = differences(file, setup);
    let flags = |ending: &str| {
        let chosen = differing.iter().filter(|one| one.key.name.ends_with(ending));
        chosen.map(|one| format!("--{}={}", one.key.name, one.new)).collect()
    };
    let shared = |url: String| Some(url).filter(|url| !is_master_address(url, &setup.cluster.masters));
    let is_other = |wanted: &String| {
        endpoint_url(wanted).ok().filter(|_| wanted != NONE).and_then(shared)
            != shared(survey.status.endpoint.clone())
    };
    let new_endpoint =
        options(&file.settings).endpoint.filter(is_other).map(|wanted| format!("--endpoint={wanted}"));
    let resume = survey.has_change.then(|| "--resume".into());
    let all = [Vec::from_iter(resume), flags("pod-tunnel"), flags("-network"), Vec::from_iter(new_endpoint)];
    all.into_iter().filter(|flags| !flags.is_empty()).collect()
}

/// Whether this machine's kubeconfig goes on working.
fn has_kubeconfig(survey: &Survey) -> bool {
    let Some((file, lead)) = survey.kubeconfig.as_ref().zip(survey.lead()) else { return false };
    lead.entry.role == Role::Master
        && file.endpoint == survey.status.endpoint
        && hashes(&file.authority) == lead.facts.authorities
}

/// A line for each host of the cluster that the file lacks, or that is not ready.
pub(crate) fn notes(survey: &Survey) -> Vec<String> {
    let is_listed = |member: &Member| {
        survey.hosts.iter().filter_map(|site| survey.member(site)).any(|one| one.name == member.name)
    };
    let note = |Member { name, address, .. }: &Member| {
        format!(
            "note: {name} ({address}) is not in the file, and stays as it is. To remove it, list it with the role removed\n"
        )
    };
    let down = survey.status.hosts.iter().filter(|member| !member.ready);
    let down =
        down.map(|member| format!("warning: {} is not ready: see trireme doctor on a master\n", member.name));
    survey.status.hosts.iter().filter(|member| !is_listed(member)).map(note).chain(down).collect()
}
