//! The table of `trireme doctor`'s checks, which all run at once.
//!
//! Invariants: a check that fails or is late is part of the outcome, and never counts as passed.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use backup::{health, newest};
use cluster::{addons::built_in, copies, info, membership::is_known_removed, reboot};
use host_base::{Error, Result, interrupt, printable};
use host_config::{
    components::Role,
    settings::{Hardening, Ingress, SafeDefault},
    setup::Setup,
    units::Unit,
};
use jiff::Timestamp;
use kube::ResourceExt;
use machine::{certificates, kubectl, records::last_known_good::LastKnownGood, sources};

use super::{
    addons,
    context::{Cluster, Context},
    deadline::{LIMIT, Task, reason},
    defaults, doctor, faults,
    invalid_objects::InvalidObjects,
    kubelets,
    metrics::Metric,
    network,
    problem::{Outcome, Problem, problem},
    publish,
    report::HostReport,
    standbys, volumes,
};
use crate::{
    kubeadm,
    launch::{check, obstacles},
};

/// A check, by what it needs.
#[derive(Clone, Copy)]
pub(super) enum Check {
    AnyHost(fn(&Context) -> Result<Outcome>),
    Master(fn(&Context) -> Result<Outcome>),
    Api(fn(&Context, &Cluster<'_>) -> Result<Outcome>),
}

/// The check that takes longer than the deadline in a large and healthy cluster.
const STORED_OBJECTS: &str = "stored objects (kubectl get --raw /trireme/invalid)";

/// The most problems of one check whose texts become metrics.
const MAX_SAMPLES: usize = 50;

/// The checks with their subjects. Causes come before their effects.
const CHECKS: [(&str, Check); 26] = [
    (
        "whether this host can start",
        Check::AnyHost(|context| Ok(obstacles(&context.setup).into_iter().collect())),
    ),
    (
        "this host's kernel and disks",
        Check::AnyHost(|context| own_faults(context, |setup| Ok(faults::of_machine(setup)))),
    ),
    ("this host's files", Check::AnyHost(|context| own_faults(context, |setup| Ok(faults::of_files(setup))))),
    ("hosts with a newer history", Check::Master(refused_hosts)),
    ("the masters and the Nodes", Check::Master(hosts)),
    ("this host's units", Check::AnyHost(own_units)),
    ("this host's firewall", Check::AnyHost(|context| own_faults(context, faults::of_firewall))),
    (
        "this host's CNI programs",
        Check::AnyHost(|context| own_faults(context, |setup| Ok(faults::of_plugins(setup)))),
    ),
    ("the other hosts' own reports", Check::Master(publish::examine)),
    ("unfinished changes", Check::Api(unfinished_change)),
    ("the cluster's settings", Check::Api(rollout)),
    ("this release's defaults", Check::Api(defaults::examine)),
    ("copies of hosts", Check::Api(copies)),
    ("the kubelets", Check::Api(kubelets::examine)),
    ("the network between the nodes", Check::Api(network::links::examine)),
    ("cluster DNS, Services and the pod network", Check::Api(network::examine)),
    ("local volumes", Check::Api(volumes::examine)),
    ("the standbys of volumes", Check::Api(standbys::examine)),
    ("dependencies on a single master", Check::Api(dependents)),
    ("this host's configuration", Check::AnyHost(configuration)),
    ("this master's backups", Check::Master(backups)),
    ("add-ons", Check::Api(addons::examine)),
    (STORED_OBJECTS, Check::Api(stored_objects)),
    ("privileged namespaces", Check::Api(defaults::privileged_note)),
    ("hardening", Check::Master(hardening_note)),
    ("kubectl", Check::Master(kubectl_note)),
];

/// Runs the checks that fit this host.
pub(super) fn run(context: &'static Context) -> Outcome {
    let outcome = run_until(context, &CHECKS, context.end);
    if Instant::now() >= context.end {
        // A late check may have left a program that hangs.
        let stop =
            async { tokio::time::timeout(Duration::from_millis(100), interrupt::stop_children()).await };
        let _ = context.block_on(stop);
    }
    outcome
}

pub(super) fn run_until(context: &'static Context, checks: &[(&str, Check)], end: Instant) -> Outcome {
    let host = &context.setup.host;
    let start = |&(subject, check)| {
        let task = Task::start(move || match check {
            Check::AnyHost(run) => Some(run(context)),
            // The view of a removed master is out of date, and it must not advise repairs of the cluster.
            _ if is_known_removed(&context.setup) => Some(Ok(Outcome::default())),
            Check::Master(run) => Some(run(context)),
            Check::Api(run) => context.cluster().map(|cluster| run(context, &cluster)),
        });
        (subject, task)
    };
    let fits = |(_, check): &&(&str, Check)| host.is_master() || matches!(check, Check::AnyHost(_));
    let tasks: Vec<(&str, _)> = checks.iter().filter(fits).map(start).collect();
    let (mut all, mut skipped) = (Outcome::default(), Vec::new());
    let failed = |subject, why: &str| {
        let remedy =
            "run trireme doctor again. If that stays, look for a disk, a program or an API server that hangs";
        problem(&host.name, format!("cannot check {subject}: {why}"), None, remedy)
    };
    let late = format!("no answer within {} s", LIMIT.as_secs());
    for (subject, task) in tasks {
        let known = all.problems.len();
        match task.wait(end) {
            Some(Some(Ok(outcome))) => all.add(outcome),
            Some(Some(Err(error))) => all.problems.push(failed(subject, &reason(&error))),
            Some(None) => skipped.push(subject),
            None if subject == STORED_OBJECTS => all.add(Outcome::incomplete(format!("{subject}: {late}"))),
            None => all.problems.push(failed(subject, &late)),
        }
        let found = &all.problems[known..];
        all.samples.push(Metric::Problems.of(&[subject], found.len()));
        all.samples.extend(
            found.iter().take(MAX_SAMPLES).map(|one| Metric::Problem.of(&[subject, &one.at, &one.what], 1)),
        );
    }
    if !skipped.is_empty() {
        all.add(Outcome::incomplete(format!("everything that needs the API: {}", skipped.join("; "))));
    }
    all
}

/// The reasons why this host's units do not start, or its backups and volumes wait.
fn obstacles(setup: &Setup) -> Vec<Problem> {
    let of_files = obstacles::all(setup).into_iter().map(|error| match error {
        Error::Missing { what, remedy } => problem(&setup.host.name, &what, None, &remedy),
        other => problem(&setup.host.name, other.to_string(), None, "see journalctl -u trireme -u kubelet"),
    });
    match doctor::restore_problem(&setup.host.name) {
        Some(unfinished) => vec![unfinished],
        None => doctor::identity_problem(setup).into_iter().chain(of_files).collect(),
    }
}

/// Reports differences from the host's description and units that do not run, unless they must not start.
fn own_units(context: &Context) -> Result<Outcome> {
    let setup = &context.setup;
    if doctor::is_held(setup) || obstacles::check_all(setup).is_err() {
        return Ok(Outcome::default());
    }
    own_faults(context, |setup| {
        let difference = faults::of_settings(setup).or_else(|| faults::of_description(setup));
        Ok(difference.into_iter().chain(faults::of_units(setup)?).chain(faults::of_proxy(setup)).collect())
    })
}

fn own_faults(context: &Context, find: faults::Finder) -> Result<Outcome> {
    let setup = &context.setup;
    let pods = setup.cluster.settings.pod_network;
    Ok(find(setup)?.iter().map(|fault| fault.problem(&setup.host.name, pods)).collect())
}

fn refused_hosts(context: &Context) -> Result<Outcome> {
    // Another check reports a store that does not answer.
    let report = context.report();
    let is_own = |one: &&HostReport| one.name == context.setup.host.name;
    if report.store_failure.is_some()
        || report.hosts.iter().find(is_own).is_none_or(|own| own.store.is_none())
    {
        return Ok(Outcome::default());
    }
    Ok(match newest::refused(&context.setup.host, context.handle()) {
        Ok(newer) => newer.iter().map(doctor::history_problem).collect(),
        Err(error) => Outcome::incomplete(format!("hosts with a newer history: {}", reason(&error))),
    })
}

fn hosts(context: &Context) -> Result<Outcome> {
    let report = context.report();
    let removal = doctor::removal_problem(report, &context.setup.host);
    let upgrade = doctor::upgrade_problem(report, &context.setup.host.name);
    let problems =
        removal.into_iter().chain(upgrade).chain(doctor::problems(report, Timestamp::now())).collect();
    let summary = doctor::single_master_note(report).unwrap_or_default().into();
    let masters =
        report.hosts.iter().filter(|host| host.role == Role::Master && host.store != Some("learner"));
    let mut samples = vec![
        Metric::Quorum.of(&[], report.store_failure.is_none()),
        Metric::Members.of(&[], masters.count()),
        Metric::AnsweringMembers.of(&[], report.members()),
    ];
    let expiry = |host: &str, name: &str, end: Timestamp| {
        Metric::CertificateExpiration.of(&[host, name], end.as_second())
    };
    samples.extend(
        report.hosts.iter().filter_map(|host| Some(expiry(&host.name, "serving", host.certificate_expires?))),
    );
    let files = certificates::list().unwrap_or_default();
    samples.extend(
        files.iter().map(|one| expiry(&context.setup.host.name, &one.file.to_string_lossy(), one.expires)),
    );
    Ok(Outcome { problems, summary, samples, ..Outcome::default() })
}

fn unfinished_change(context: &Context, cluster: &Cluster<'_>) -> Result<Outcome> {
    let plan = context.block_on(info::change(&cluster.client))?;
    let remedy = "if it no longer runs, run trireme change with --resume or --roll-back";
    let since = plan.iter().map(|plan| plan.creation_timestamp().map(|time| time.0));
    let changes = since.map(|since| problem("cluster", "a trireme change is unfinished", since, remedy));
    let reboots = cluster.nodes.iter().filter(|node| reboot::is_cordoned(node)).map(|node| {
        let name = node.name_any();
        let remedy = format!("if that no longer runs, run trireme reboot {name}, or kubectl uncordon {name}");
        problem(&name, "is cordoned by an unfinished trireme reboot", None, remedy)
    });
    Ok(changes.chain(reboots).collect())
}

/// Reports what keeps hosts and built-in parts from following the cluster's settings.
fn rollout(context: &Context, cluster: &Cluster<'_>) -> Result<Outcome> {
    let Some(info) = context.block_on(info::find(&cluster.client))? else {
        return Ok(Outcome::from_iter([problem("cluster", info::INVALID, None, info::INVALID_REMEDY)]));
    };
    let lost = context.report().hosts.iter().filter(|host| !host.ready && info.turns.contains(&host.name));
    let what = "is down in its turn to restart, and later hosts wait for it";
    let remedy =
        "a restart takes up to a minute. If the host stays down, bring it back, or run trireme remove";
    let parts = built_in::pending(&info).into_iter().map(|part| {
        let what = format!("the built-in part {} has not followed the setting disable", part.name());
        problem("cluster", what, None, "if that stays, see journalctl -u trireme on a master")
    });
    Ok(lost.map(|host| problem(&host.name, what, host.since, remedy)).chain(parts).collect())
}

/// Reports the machines that try to start with the identity of a running host.
fn copies(context: &Context, cluster: &Cluster<'_>) -> Result<Outcome> {
    let found: BTreeSet<_> = context.block_on(copies::reported(&cluster.client))?.into_iter().collect();
    let remedy =
        "run trireme reset on that machine, which leaves this host alone, and join it under its own name";
    let what =
        |address| format!("the machine at {address} is a copy of this host, and does not start its kubelet");
    Ok(found.iter().map(|(host, address)| problem(host, what(address), None, remedy)).collect())
}

fn dependents(context: &Context, cluster: &Cluster<'_>) -> Result<Outcome> {
    let masters = &context.setup.cluster.masters;
    // Everything depends on a single master, which a note says.
    if masters.len() < 2 {
        return Ok(Outcome::default());
    }
    let addresses: Vec<_> = masters.iter().map(|master| master.address).collect();
    let found = context.block_on(kubeadm::dependents(&cluster.client, &addresses))?;
    let name =
        |address| masters.iter().find(|master| master.address == address).map_or("cluster", |one| &one.name);
    Ok(found
        .iter()
        .map(|one| problem(name(one.master), printable(&one.problem), None, printable(&one.remedy)))
        .collect())
}

fn configuration(context: &Context) -> Result<Outcome> {
    let setup = &context.setup;
    let rejected = Unit::of(&setup.host).iter().find_map(|unit| LastKnownGood::read(unit.name()).rejected);
    let errors = sources::read()
        .map(|files| check::format_errors(&check::validate(&files, setup, &check::parse_with_component)));
    let errors = errors.unwrap_or_else(|error| error.with_cause());
    Ok(doctor::config_problem(&setup.host.name, rejected, &errors).into_iter().collect())
}

fn backups(context: &Context) -> Result<Outcome> {
    let backups = health::inspect(&context.setup);
    let problems = doctor::backup_problems(&context.setup.host.name, &backups);
    let host = [&*context.setup.host.name];
    let mut samples =
        vec![Metric::BackupVerified.of(&host, backups.verified.unwrap_or_default().as_second())];
    let options = sources::current_options().backup;
    let interval = options.policy(&context.setup.cluster.settings).interval;
    samples.extend(interval.map(|interval| Metric::BackupInterval.of(&host, interval.as_secs())));
    let mut summary = backups.summary;
    if options.bucket().is_none() {
        let disks = if context.setup.cluster.masters.len() < 2 { "its disk" } else { "all masters' disks" };
        summary += &format!(
            "The cluster has no bucket (backup.s3-bucket): losing {disks} costs the cluster, and losing a node's disk its \
             local volumes without a standby.\n"
        );
    }
    Ok(Outcome { problems, samples, summary, is_unprotected: !backups.is_in_bucket, ..Outcome::default() })
}

fn stored_objects(context: &Context, cluster: &Cluster<'_>) -> Result<Outcome> {
    Ok(context.block_on(InvalidObjects::read(&cluster.client))?.problems().into_iter().collect())
}

/// Lists what a cluster without hardening leaves open. This is only a note, and `hardening: none` silences it.
fn hardening_note(context: &Context) -> Result<Outcome> {
    let settings = &context.setup.cluster.settings;
    let is_declined =
        settings.hardening == Hardening::None && settings.declined.contains(&SafeDefault::Hardening);
    if !is_declined || sources::current_options().hardening == Some(Hardening::None) {
        return Ok(Outcome::default());
    }
    let traefik = "- Traefik runs on every node, and its token there reads the sites' keys.\n";
    let traefik = if settings.ingress == Ingress::Traefik { traefik } else { "" };
    let summary = format!(
        "\nThis cluster lacks the hardening of new clusters. Unless you have configured it yourself:\n{traefik}\
         - Anyone who may create a pod is root on every node, and an Ingress can take any site's requests.\n\
         - Anyone who may edit a Service can divert traffic for outside addresses with externalIPs.\n\
         - One pod can use up the processes of its node.\n\
         - No audit log records who has made a change.\n\
         - The systemd units are not confined.\n\
         To close all of these, add \"hardening: default\" to /etc/trireme/config.yaml on a master, and run trireme \
         config apply there.\n"
    );
    Ok(Outcome { summary, ..Outcome::default() })
}

/// The cluster works without kubectl, so this is only a note.
fn kubectl_note(_: &Context) -> Result<Outcome> {
    let summary = kubectl::note().map(|note| format!("\n{note}")).unwrap_or_default();
    Ok(Outcome { summary, ..Outcome::default() })
}
