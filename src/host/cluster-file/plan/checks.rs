//! Finds the reasons why a file cannot be applied. Pure.

use host_base::printable;
use host_config::{
    flags_file,
    paths::FLAGS,
    table::{Change, Home, KEYS, Key, NONE, Scope},
};
use serde_json::{Value, json};

use super::{can_leave, differences};
use crate::{
    file::{ClusterFile, Role, options, rows},
    survey::{Site, Survey, Volume},
};

type Check = fn(&Survey, &Site) -> Result<(), String>;

/// The first problem of each host, and those of the settings.
pub(super) fn problems(file: &ClusterFile, survey: &Survey) -> Vec<String> {
    let of_host = |site: &Site| {
        let checks: &[Check] = match site.entry.role {
            Role::Removed => &[address, cluster, removal],
            _ => &[address, cluster, program, name, membership, flags],
        };
        let why = checks.iter().find_map(|check| check(survey, site).err()).or(creation(file, site).err())?;
        Some(format!("{}: {}", site.entry.address, printable(&why)))
    };
    let differing =
        survey.lead().and_then(Site::setup).into_iter().flat_map(|setup| differences(file, setup));
    let fixed = differing.filter(|one| one.key.change == Change::Never);
    let fixed = fixed.map(|one| format!("a cluster cannot change {one}: correct the file"));
    survey.hosts.iter().filter_map(of_host).chain(fixed).collect()
}

fn require(is_met: bool, why: impl Into<String>) -> Result<(), String> {
    if is_met { Ok(()) } else { Err(why.into()) }
}

fn address(_: &Survey, Site { entry, facts }: &Site) -> Result<(), String> {
    let why = format!(
        "the machine {} lacks this address: give its own, and put the one for SSH into ssh",
        facts.hostname
    );
    require(facts.addresses.is_empty() || facts.addresses.contains(&entry.address), why)
}

fn cluster(survey: &Survey, site: &Site) -> Result<(), String> {
    let Site { facts, entry } = site;
    let unfinished = facts.unfinished.as_deref();
    let Some(lead) = survey.lead() else {
        let unknown =
            "it does not answer, and may be the master of a cluster: bring it back, or delete its entry";
        require(!facts.hostname.is_empty(), unknown)?;
        let first = survey.hosts.iter().find(|other| can_leave(other)).map(|other| other.entry.address);
        let is_founder =
            unfinished == Some("init") && entry.role == Role::Master && first == Some(entry.address);
        let why = "it belongs to a cluster, and the file has no master of that: list one, or run trireme reset there";
        return require(!can_leave(site) || is_founder, why);
    };
    if facts.setup.is_some()
        && unfinished != Some("leave")
        && facts.authorities.is_disjoint(&lead.facts.authorities)
    {
        return Err(format!(
            "it belongs to another cluster than {}: correct the file, or run trireme leave there",
            lead.name()
        ));
    }
    let expected = if entry.role == Role::Removed { "leave" } else { "join" };
    match unfinished.filter(|command| *command != expected) {
        Some(command) => {
            Err(format!("its trireme {command} is unfinished: run that again there, or trireme reset"))
        }
        None => Ok(()),
    }
}

fn program(survey: &Survey, Site { facts, .. }: &Site) -> Result<(), String> {
    let Some(package) = &survey.package else {
        return require(facts.has_program, "it lacks Trireme: name a package in the file");
    };
    let remedy = "install Trireme on the hosts yourself, and leave package out";
    require(!facts.architecture.is_empty(), format!("it has no dpkg: {remedy}"))?;
    let why = format!(
        "its architecture is {}, and the package is for {}",
        facts.architecture, package.architecture
    );
    require(facts.architecture == package.architecture, format!("{why}: name another one, or {remedy}"))
}

/// An upgrade moves a host's file of flags into keys that the cluster's file owns, so the next run would remove them.
fn flags(_: &Survey, Site { entry, facts }: &Site) -> Result<(), String> {
    let lacking =
        flags_file::changed_keys(&options(&entry.keys), &facts.flags).map_err(|why| why.to_string())?;
    let keys = Vec::from_iter(lacking.keys().cloned()).join(" and ");
    require(lacking.is_empty(), format!("it has flags in {FLAGS}: add them to its {keys} in the file"))
}

fn name(survey: &Survey, site: &Site) -> Result<(), String> {
    let name = site.name();
    let has_it =
        |other: &&Site| other.name() == name && (other.entry.role != Role::Removed || can_leave(other));
    let why = format!("another host has its name {name}: set name in its options");
    require(site.setup().is_some() || survey.hosts.iter().filter(has_it).count() == 1, why)
}

fn membership(survey: &Survey, site: &Site) -> Result<(), String> {
    let rejoin = "to change that, first apply the file with the role removed for it";
    let Some(setup) = &site.facts.setup else {
        let is_master =
            survey.member(site).is_some_and(|member| member.role == host_config::components::Role::Master);
        return require(
            !is_master,
            format!("it has lost its data, and the cluster still counts it as a master: {rejoin}"),
        );
    };
    let role = Role::of(&setup.host);
    require(role == site.entry.role, format!("it is a {}: {rejoin}", role.name()))?;
    let wanted = site.entry.host(&setup.host.name);
    for key in rows(&site.entry.keys) {
        if let Home::Host(get) = key.home {
            let remedy =
                if let Change::ByCommand(command) = key.change { &format!("see {command}") } else { rejoin };
            require(
                get(&wanted) == get(&setup.host),
                format!("its {} is {}: {remedy}", key.name, get(&setup.host)),
            )?;
        }
    }
    let is_known =
        site.setup().is_none() || survey.status.api_failure.is_some() || survey.member(site).is_some();
    require(
        is_known,
        "the cluster does not list it: restart its kubelet, or if it was removed, run trireme reset there",
    )
}

/// An unfinished `init` resumes with the settings that it began with.
fn creation(file: &ClusterFile, Site { facts, .. }: &Site) -> Result<(), String> {
    let is_set = |value: &&Value| **value != json!([]) && **value != NONE;
    let is_same =
        |key: &Key| file.settings.get(key.name).filter(is_set) == facts.file.get(key.name).filter(is_set);
    let has_begun = facts.setup.is_some() && facts.unfinished.as_deref() == Some("init");
    let why = "its trireme init has begun with other options of the cluster: run trireme reset there";
    require(!has_begun || KEYS.iter().filter(|key| key.scope == Scope::Cluster).all(is_same), why)
}

fn removal(survey: &Survey, site: &Site) -> Result<(), String> {
    let Some(member) = survey.member(site) else { return Ok(()) };
    require(
        can_leave(site) || !member.ready,
        "it works in the cluster, and SSH does not reach it: repair that, or turn it off",
    )?;
    check_volumes(&survey.volumes, &member.name)?;
    survey.status.check_spared(&member.name)
}

/// Fails if a claim has its data on this host.
pub(crate) fn check_volumes(volumes: &[Volume], name: &str) -> Result<(), String> {
    let own = volumes.iter().filter(|volume| volume.node == name && volume.status != "Released");
    let claims = Vec::from_iter(own.map(|volume| printable(&volume.claim))).join(", ");
    require(
        claims.is_empty(),
        format!("it has the data of {claims}: first run trireme volume move, failover or restore"),
    )
}
