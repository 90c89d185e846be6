//! `trireme status` and `trireme doctor`: the cluster's state and its problems.
//!
//! ```text
//! masters, nodes, Leases ─► collect ─► Report ─► table or JSON
//! masters, every 10 s ────► History ─────┴─────► doctor ─┐
//! each host's agent ──────► faults ─► publish ───────────┼─► checks ─► what is wrong, where, since when, what to do
//! probes of kubelets, network and volumes ───────────────┘
//! ```

use std::{fs::File, io::ErrorKind};

use host_base::{Error, Output, OutputFlags, Result};
use host_config::{components::Role, setup::Setup};
use jiff::Timestamp;
use machine::records::setup;
use serde::Serialize;

mod addons;
mod bundle;
mod checks;
mod collect;
mod context;
mod deadline;
mod defaults;
mod doctor;
mod faults;
mod history;
mod invalid_objects;
mod keys;
mod kubelets;
mod metrics;
mod network;
mod problem;
mod publish;
mod report;
mod standbys;
mod store;
#[cfg(test)]
mod tests;
mod volumes;

pub(crate) use bundle::{bundle, redact::Redactor};
pub(crate) use collect::{check_spared, full_report, lagging_masters, list_nodes, ready_masters_except};
use context::Context;
use deadline::{LIMIT, Task};
pub(crate) use defaults::waiting_for;
pub(crate) use history::FILE as HISTORY;
use history::History;
pub use metrics::register_metrics;
use problem::Outcome;
pub(crate) use publish::{Passed, publish_faults};
pub(crate) use report::HostReport;
use report::{Leader, Report, days};

const ON_A_MASTER: &str = "a worker does not know the whole cluster: run this on a master";

fn read_setup() -> Result<Setup> {
    let setup = setup::read().map_err(|error| match error {
        Error::File { source, .. } if source.kind() == ErrorKind::NotFound => {
            Error::Refused(match doctor::restore_problem("") {
                Some(problem) => format!("{}: {}", problem.what, problem.remedy),
                None => "this host belongs to no cluster".into(),
            })
        }
        error => error,
    })?;
    // Without the credentials, every master would seem to be down.
    match File::open(collect::admin_kubeconfig(&setup)) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            Err(Error::Refused("only root can read the cluster's credentials: use sudo".into()))
        }
        _ => Ok(setup),
    }
}

/// Probes the masters, and records the findings in the history.
pub(crate) async fn record_history() -> Result<()> {
    let report = collect::probe(&setup::read()?).await;
    History::read().after(&report.findings(), Timestamp::now()).write()
}

/// `trireme status`.
pub(crate) fn status(flags: &OutputFlags) -> Result<String> {
    let context = Context::start(read_setup()?)?;
    if context.setup.host.is_worker() {
        return Err(Error::Refused(ON_A_MASTER.into()));
    }
    let identity = Task::start(|| doctor::identity_problem(&context.setup));
    let report = Task::start(|| context.report()).wait(context.end).ok_or_else(|| Error::Late {
        what: "the cluster's state".into(),
        seconds: LIMIT.as_secs(),
        hint: "trireme doctor has details".into(),
    })?;
    Ok(match flags.output {
        Output::Json => json(report),
        Output::Table => {
            let own = identity.wait(context.end).flatten().map(|problem| format!("\n{problem}"));
            table(report, Timestamp::now()) + &own.unwrap_or_default()
        }
    })
}

/// `trireme doctor`. Returns an error if there are problems.
pub(crate) fn doctor(flags: &OutputFlags) -> Result<String> {
    let context = Context::start(read_setup()?)?;
    let outcome = checks::run(context);
    let count = outcome.problems.len();
    let failure = match context.setup.host.role() {
        Role::Worker if count == 0 => return Err(Error::Refused(ON_A_MASTER.into())),
        Role::Worker => ON_A_MASTER.into(),
        Role::Master => format!("the cluster has {count} problem{}", if count == 1 { "" } else { "s" }),
    };
    let text = match flags.output {
        Output::Table => diagnosis(&outcome),
        Output::Json => {
            eprint!("{}", untested(&outcome));
            json(&outcome.problems)
        }
    };
    if count == 0 {
        return Ok(text);
    }
    host_base::print(&text)?;
    Err(Error::Refused(failure))
}

/// `trireme doctor --samples`.
pub(crate) fn samples() -> Result<String> {
    let mut samples = checks::run(Context::start(read_setup()?)?).samples;
    samples.push(metrics::Metric::Run.of(&[], Timestamp::now().as_second()));
    Ok(json(&samples))
}

fn diagnosis(outcome: &Outcome) -> String {
    let verdict = match outcome.problems.as_slice() {
        [] if outcome.is_incomplete => "No problem was found, but not everything could be tested.\n".into(),
        [] if outcome.is_unprotected => {
            "No problem was found, but a new machine could not get everything back.\n".into()
        }
        [] => "Nothing is wrong.\n".into(),
        problems => problems.iter().map(ToString::to_string).collect::<String>(),
    };
    verdict + &untested(outcome) + &outcome.summary
}

fn untested(outcome: &Outcome) -> String {
    outcome.untested.iter().map(|what| format!("Not tested: {what}.\n")).collect()
}

fn json(value: &impl Serialize) -> String {
    format!("{}\n", serde_json::to_string_pretty(value).expect("reports are plain data"))
}

fn table(report: &Report, now: Timestamp) -> String {
    let head = ["HOST", "ROLE", "ADDRESS", "STATUS", "STORE", "VERSION", "CERTIFICATE", "PODS", "LAG"];
    let row = |host: &HostReport| {
        let text = |value: Option<&str>| value.unwrap_or("-").to_owned();
        let role = match host.role {
            Role::Master if host.witness => "witness",
            Role::Master => "master",
            Role::Worker => "worker",
        };
        let status = if host.ready { "Ready" } else { "NotReady" };
        let days = host.certificate_expires.map(|end| format!("{} days", days(now, end)));
        [
            host.name.clone(),
            role.into(),
            host.address.clone(),
            status.into(),
            text(host.store),
            text(host.version.as_deref()),
            text(days.as_deref()),
            text(host.node.as_ref().map(|node| if node.takes_pods { "yes" } else { "no" })),
            text(host.lag.map(|lag| lag.to_string()).as_deref()),
        ]
    };
    let leader =
        |leader: &Leader| format!("{}: {}\n", leader.lease, leader.holder.as_deref().unwrap_or("no leader"));
    let failure = report.api_failure.iter().map(|why| format!("the API does not answer: {why}\n"));
    format!(
        "{}\nendpoint: {}\n{}{}{}",
        host_base::steps::table(head, report.hosts.iter().map(row)),
        report.endpoint,
        report.leaders.iter().map(leader).collect::<String>(),
        report.alarms.iter().map(|alarm| format!("alarm: {alarm}\n")).collect::<String>(),
        failure.collect::<String>(),
    )
}
