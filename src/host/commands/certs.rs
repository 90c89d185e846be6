//! `trireme certs`: lists the expiration times of this host's certificates, and renews them.
//!
//! Renewal never changes a CA. Components reload the new certificates without a restart.

use std::{fs, path::Path};

use cluster::api::endpoint;
use host_base::{DryRun, Error, Output, Result};
use host_config::{
    components::{host_of, is_master_address},
    options::Options,
    paths::{HostPaths, ROOT_KUBECONFIG},
    setup::Setup,
    values::is_certificate_name,
};
use machine::{
    certificates::{self, Certificate},
    keys,
    records::setup,
    sources,
};
use pki::{Kubeconfig, Mode};

/// Renews this master's certificates and kubeconfigs: `all` of them, or those that are outdated or expire
/// soon.
pub(crate) fn renew(setup: &Setup, all: bool) -> Result<()> {
    let paths = &setup.host.paths;
    // A lost `admin.conf` is issued again, for the endpoint that the scheduler uses.
    let of_scheduler = || Kubeconfig::parse_cluster(&fs::read_to_string(paths.scheduler_conf()).ok()?);
    let endpoint = endpoint(paths).or_else(|error| of_scheduler().map(|(url, _)| url).ok_or(error))?;
    // Without an endpoint, a kubeconfig may name another master's API server.
    let endpoint =
        if is_master_address(&endpoint, &setup.cluster.masters) { setup.nearest_server() } else { endpoint };
    renew_for(setup, &endpoint, all)
}

/// Like [`renew`], with `endpoint` as the server in the kubeconfigs.
pub(crate) fn renew_for(setup: &Setup, endpoint: &str, all: bool) -> Result<()> {
    let paths = &setup.host.paths;
    keys::check_usable(&paths.pki(), setup.cluster.encrypts_secrets)?;
    let file = paths.admin_conf();
    let read = || fs::read_to_string(&file).map_err(Error::file("read", &file));
    let before = read().unwrap_or_default();
    pki::ensure_host(&pki::Host { renew: all, ..pki_host(setup, endpoint, &sources::current_options()) })?;
    let now = read()?;
    if now != before && setup.host.is_master_node() {
        issue_bootstrap(setup)?;
    }
    if now != before && fs::read_to_string(ROOT_KUBECONFIG).is_ok_and(|theirs| theirs == before) {
        pki::write(Path::new(ROOT_KUBECONFIG), &now, Mode::Secret)?;
    }
    Ok(())
}

/// Builds the description of this master from which its certificates are issued. The API server's certificate
/// gets the `tls-san` names of both the cluster and this host's options.
pub(crate) fn pki_host(setup: &Setup, endpoint: &str, options: &Options) -> pki::Host {
    let (host, settings) = (&setup.host, &setup.cluster.settings);
    let names = settings.tls_san.iter().chain(&options.tls_san).filter(|name| is_certificate_name(name));
    pki::Host {
        dir: host.paths.config.clone(),
        shared: host.paths.pki(),
        role: pki::Role::Master,
        name: host.name.clone(),
        addresses: vec![host.address],
        endpoint: endpoint.to_owned(),
        sans: host_of(endpoint).into_iter().chain(names.map(|name| name.to_ascii_lowercase())).collect(),
        service_address: settings.api_address(),
        domain: settings.cluster_domain.clone(),
        renew: false,
    }
}

/// Writes the kubeconfig with which a master's kubelet requests its certificates. A master has the CA, so it needs no token.
pub(crate) fn issue_bootstrap(setup: &Setup) -> Result<()> {
    let paths = &setup.host.paths;
    keys::check_usable(&paths.pki(), false)?;
    let user = format!("system:node:{}", setup.host.name);
    let kubeconfig = pki::user(&paths.pki(), &endpoint(paths)?, &user, &["system:nodes".into()])?;
    Ok(kubeconfig.write(&paths.bootstrap_conf())?)
}

/// `trireme certs renew`.
pub(crate) fn renew_all(plan: DryRun) -> Result<String> {
    let setup = setup::read()?;
    if setup.host.is_worker() {
        return Err(Error::Refused("the kubelet of a worker renews its certificates automatically".into()));
    }
    plan.perform("renew all certificates and kubeconfigs of this master", || {
        let done = "All certificates of this master are renewed. Its components load them within a minute, without a \
            restart.\n";
        renew(&setup, true).map(|()| done.into())
    })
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
