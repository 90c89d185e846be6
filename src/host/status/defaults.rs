//! `trireme doctor`'s check of the safe defaults that an upgraded cluster has yet to get, and of the exceptions that its
//! upgrade has made.

use cluster::{defaults::Record, privileged};
use host_base::{Result, printable};
use host_config::{settings::SafeDefault, units::DEFAULTS_UNIT};
use jiff::Timestamp;

use super::{
    context::{Cluster, Context},
    problem::{Outcome, Problem, problem, some_of},
    report::HostReport,
};

const FINISH: &str = "trireme upgrade --finish";

pub(super) fn examine(context: &Context, cluster: &Cluster<'_>) -> Result<Outcome> {
    let lacking = context.setup.cluster.settings.lacking_defaults();
    if lacking.is_empty() {
        return Ok(Outcome::default());
    }
    let record = context.block_on(Record::read(&cluster.client))?;
    let waiting = waiting_for(&context.report().hosts);
    Ok(lacking.into_iter().map(|default| explain(default, &record, &waiting)).collect())
}

/// The program of the earlier release runs an upgrade, and shows no host's output. So only this note names them all.
pub(super) fn privileged_note(context: &Context, cluster: &Cluster<'_>) -> Result<Outcome> {
    let names = context.block_on(privileged::labelled(&cluster.client))?;
    let summary = (!names.is_empty()).then(|| {
        let label = privileged::LABEL;
        format!(
            "\nThese namespaces have {label}=privileged, so their editors are root on the nodes: {}.\n",
            names.join(", ")
        )
    });
    Ok(Outcome { summary: summary.unwrap_or_default(), ..Outcome::default() })
}

/// The hosts that are not ready, or run another release. A witness reports none.
pub(crate) fn waiting_for(hosts: &[HostReport]) -> Vec<&str> {
    let is_current =
        |host: &HostReport| host.witness || host.version.as_deref() == Some(serve::version::git_version());
    hosts.iter().filter(|host| !host.ready || !is_current(host)).map(|host| host.name.as_str()).collect()
}

fn explain(default: SafeDefault, record: &Record, waiting: &[&str]) -> Problem {
    let what = match default {
        SafeDefault::Wireguard => "the traffic of pods between hosts is not encrypted",
        SafeDefault::ScheduledBackups => "its masters make no backups by default",
        SafeDefault::Hardening => {
            "it lacks the default hardening, so anyone who may create a pod is root on every node"
        }
    };
    let mut remedy = match (record.holder(Timestamp::now()), &record.failure) {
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
    problem("cluster", what, None, remedy)
}
