//! `trireme certs`: lists the expiration times of this host's certificates, and renews them.
//!
//! Renewal never changes a CA. Components reload the new certificates without a restart.

use std::fs;

use cluster::api::endpoint;
use host_base::{Changes, DryRun, Error, Output, Result, Steps};
use host_config::{components::is_master_address, paths::HostPaths, setup::Setup};
use machine::{
    certificates::{self, Certificate},
    converge::{self, Goal},
    keys,
    records::setup,
    sources,
};
use pki::Kubeconfig;

/// Renews this master's certificates and kubeconfigs: `all` of them, or those that are outdated or expire
/// soon.
pub(crate) fn renew(setup: &Setup, all: bool) -> Result<()> {
    renew_for(setup, &server(setup)?, all)
}

/// Like [`renew`], with `endpoint` as the server in the kubeconfigs.
pub(crate) fn renew_for(setup: &Setup, endpoint: &str, all: bool) -> Result<()> {
    converge::reach(setup, Goal::Certificates(&wanted(setup, endpoint, all)?))
}

/// The actions of [`renew`].
pub(crate) fn preview(setup: &Setup, all: bool) -> Result<Vec<String>> {
    converge::preview(setup, Goal::Certificates(&wanted(setup, &server(setup)?, all)?))
}

/// The server that this master's kubeconfigs should name.
fn server(setup: &Setup) -> Result<String> {
    let paths = &setup.host.paths;
    // A lost `admin.conf` is issued again, for the endpoint that the scheduler uses.
    let of_scheduler = || Kubeconfig::parse_cluster(&fs::read_to_string(paths.scheduler_conf()).ok()?);
    let endpoint = endpoint(paths).or_else(|error| of_scheduler().map(|(url, _)| url).ok_or(error))?;
    // A master does not depend on another's API server.
    Ok(if is_master_address(&endpoint, &setup.cluster.masters) { setup.nearest_server() } else { endpoint })
}

/// Fails unless the CAs can sign, because a renewal must not generate others.
fn wanted(setup: &Setup, endpoint: &str, all: bool) -> Result<pki::Host> {
    keys::check_usable(&setup.host.paths.pki(), setup.cluster.encrypts_secrets)?;
    Ok(pki::Host { renew: all, ..converge::certificates(setup, endpoint, &sources::current_options()) })
}

/// The step that gives a new master its certificates, after `install_keys`. CAs that it then lacks are generated.
pub(crate) fn issue_first(
    setup: &Setup,
    wanted: &pki::Host,
    changes: &Changes<'_>,
    install_keys: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let goal = Goal::FirstCertificates(wanted);
    changes.step("certificates and kubeconfigs", |_| {
        install_keys().and_then(|()| converge::reach(setup, goal))
    })?;
    changes.details(|| converge::preview(setup, goal))
}

/// `trireme certs renew`.
pub(crate) fn renew_all(plan: DryRun, steps: &Steps) -> Result<String> {
    let setup = setup::read()?;
    if setup.host.is_worker() {
        return Err(Error::Refused("the kubelet of a worker renews its certificates automatically".into()));
    }
    let changes = Changes::new(plan, steps);
    changes.make("renew all certificates and kubeconfigs of this master", || renew(&setup, true))?;
    changes.details(|| preview(&setup, true))?;
    let done = "All certificates of this master are renewed. Its components load them within a minute, without a restart.\n";
    changes.conclude(|| Ok(done.into()))
}

/// Lists this host's certificates, sorted by expiration time.
pub(crate) fn list(output: Output) -> Result<String> {
    let rows = certificates::list()?;
    if rows.is_empty() {
        return Err(Error::Refused(format!(
            "{} has no certificates: this host belongs to no cluster",
            HostPaths::standard().config.display()
        )));
    }
    if output == Output::Json {
        return Ok(format!("{}\n", serde_json::to_string_pretty(&rows).expect("rows are plain data")));
    }
    let line = |row: &Certificate| {
        format!("{:<56}{:<24}{}\n", row.file.display().to_string(), row.expires.to_string(), row.days)
    };
    Ok(format!("{:<56}{:<24}DAYS\n{}", "FILE", "EXPIRES", rows.iter().map(line).collect::<String>()))
}
