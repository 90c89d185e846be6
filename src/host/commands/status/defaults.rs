//! `trireme doctor`'s check of the safe defaults that an upgraded cluster has yet to get, and of the exceptions that its
//! upgrade has made.

use cluster::{
    defaults::{Record, blocking_nodes, lacking_with},
    nodes::is_foreign,
    privileged,
};
use host_base::{Result, printable};
use host_config::{components::Role, paths::KUBEADM_COPY_DIR, settings::SafeDefault, units::DEFAULTS_UNIT};
use jiff::Timestamp;

use super::{
    context::{Cluster, Context},
    problem::{Outcome, Problem, problem, some_of},
    report::HostReport,
};

const FINISH: &str = "trireme upgrade --finish";

pub(super) fn examine(context: &Context, cluster: &Cluster<'_>) -> Result<Outcome> {
    let lacking = lacking_with(&context.setup.cluster, None);
    if lacking.is_empty() {
        return Ok(Outcome::default());
    }
    if let Some(master) = &context.setup.cluster.settings.way_back {
        let faults = String::from_iter(lacking.into_iter().map(|default| format!("- {}\n", fault(default))));
        let summary = format!(
            "\nThe cluster works as before its takeover, until you give up the way back by deleting {KUBEADM_COPY_DIR} on {}. Until \
             then:\n{faults}",
            printable(master)
        );
        return Ok(Outcome { summary, ..Outcome::default() });
    }
    let record = context.block_on(Record::read(&cluster.client))?;
    let waiting = waiting_for(&context.report().hosts);
    let explain = |default| explain(default, &record, &waiting, &blocking_nodes(default, cluster.nodes));
    Ok(lacking.into_iter().map(explain).collect())
}

pub(super) fn privileged_note(context: &Context, cluster: &Cluster<'_>) -> Result<Outcome> {
    Ok(Outcome { summary: context.block_on(privileged::note(&cluster.client))?, ..Outcome::default() })
}

/// Trireme's hosts that are not ready, or run another release.
pub(crate) fn waiting_for(hosts: &[HostReport]) -> Vec<&str> {
    let own = hosts
        .iter()
        .filter(|host| host.role == Role::Master || !host.version.as_deref().is_some_and(is_foreign));
    own.filter(|host| !host.ready || !host.is_current()).map(|host| host.name.as_str()).collect()
}

fn fault(default: SafeDefault) -> &'static str {
    match default {
        SafeDefault::Wireguard => "the traffic of pods between hosts is not encrypted",
        SafeDefault::Encryption => "it lacks the default encryption of Secrets at rest",
        SafeDefault::ScheduledBackups => "its masters make no backups by default",
        SafeDefault::Hardening => {
            "it lacks the default hardening, so anyone who may create a pod is root on every node"
        }
    }
}

fn explain(default: SafeDefault, record: &Record, waiting: &[&str], blocking: &[String]) -> Problem {
    let mut remedy = match (record.holder(Timestamp::now()), &record.failure) {
        _ if !blocking.is_empty() => {
            format!(
                "that changes once these nodes of kubeadm are converted or deleted: {}",
                some_of(blocking)
            )
        }
        (Some(holder), _) => {
            format!("wait for the command on {}: see journalctl -u {DEFAULTS_UNIT} there", printable(holder))
        }
        (None, Some(why)) => {
            format!(
                "the upgrade could not change that: {}\nremove the cause, and run {FINISH}",
                printable(why)
            )
        }
        (None, None) if waiting.is_empty() => format!("a master is about to change that; or run {FINISH}"),
        (None, None) => {
            format!("that changes once these hosts are ready and run this release: {}", some_of(waiting))
        }
    };
    if let Some((key, value)) = default.declined_by() {
        remedy +=
            &format!("\nto do without, add \"{key}: {value}\" to a master's config.yaml, and run {FINISH}");
    }
    problem("cluster", fault(default), None, remedy)
}
