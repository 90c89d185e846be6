//! `trireme config`: validates and applies a host's configuration.

use std::{
    net::{IpAddr, Ipv4Addr},
    path::{Path, PathBuf},
    time::Duration,
};

use k8s_openapi::api::core::v1::Node;
use kube::{Api, ResourceExt, api::ListParams};
use tokio::{runtime::Handle, time::timeout};

use crate::{
    Error, Result, Steps,
    cluster::{api, info},
    commands::restart,
    config::{
        check,
        components::{Cluster, Role},
        last_known_good::LastKnownGood,
        options::Options,
        settings::Settings,
        setup::Setup,
        sources::{self, CONFIG, Sources},
        units::Unit,
    },
    machine::address,
};

/// Timeout for reading and updating the cluster's settings.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(10);

/// `trireme config …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum ConfigCommand {
    /// Validate /etc/trireme/config.yaml, and print each error with its line number. Also validates
    /// /etc/trireme/flags, if it exists. Changes nothing.
    Check {
        /// File to validate instead of /etc/trireme/config.yaml.
        file: Option<PathBuf>,
    },
    /// Validate the configuration and restart this host's components with it. On a master, the cluster
    /// options in the file are also applied to the cluster. Pods keep running.
    Apply,
}

pub(crate) fn config(command: &ConfigCommand, steps: &Steps, handle: &Handle) -> Result<String> {
    match command {
        ConfigCommand::Check { file } => check_files(file.as_deref()),
        ConfigCommand::Apply => apply(steps, handle),
    }
}

fn check_files(file: Option<&Path>) -> Result<String> {
    let sources = file.map_or_else(Sources::for_command, Sources::with_config)?;
    let name = file.unwrap_or(Path::new(CONFIG)).display().to_string();
    let options = sources.options().unwrap_or_default();
    let setup = if Setup::exists() { Setup::read()? } else { planned_setup(&options) };
    let config_errors = validate(&sources, &setup, &[]);
    if !config_errors.is_empty() {
        let listed = check::format_errors(&config_errors).replace(CONFIG, &name);
        return Err(Error::Refused(format!("the configuration is invalid:\n{listed}")));
    }
    let note = |one: &check::InvalidOption| {
        let text = one.locate(&sources).to_string().replace(CONFIG, &name);
        format!("note: {text}, which applies until you run trireme config apply on a master\n")
    };
    let notes: String =
        check::validate_against_settings(&options, &setup.cluster.settings).iter().map(note).collect();
    let absent =
        (!Path::new(&name).exists()).then(|| format!("note: there is no {name}, so the defaults apply\n"));
    let notes = absent.unwrap_or(notes)
        + &warnings(&options).iter().map(|text| format!("{text}\n")).collect::<String>();
    Ok(format!("{notes}The configuration is valid.\n"))
}

/// All errors in the files. `nodes` has the names and addresses of the cluster's Nodes.
fn validate(sources: &Sources, setup: &Setup, nodes: &[(String, IpAddr)]) -> Vec<check::ConfigError> {
    let mut found = check::validate_for_command(sources, setup, &check::parse_with_component);
    let options = sources.options().unwrap_or_default();
    if !options.load_balancer_addresses.is_empty() {
        found.extend(check::pool::conflicts(setup, &options, nodes).iter().map(|one| one.locate(sources)));
    }
    found
}

fn warnings(options: &Options) -> Vec<String> {
    check::pool::unreachable(options, &address::subnets())
        .iter()
        .map(|text| format!("warning: {text}"))
        .collect()
}

/// The names and addresses of the Nodes; none if the API does not answer, or if this host is no master.
async fn node_addresses(setup: &Setup) -> Option<Vec<(String, IpAddr)>> {
    let client = api::connect(&setup.host.paths.config.join("admin.conf")).await.ok()?;
    let nodes =
        timeout(SETTINGS_TIMEOUT, Api::<Node>::all(client).list(&ListParams::default())).await.ok()?.ok()?;
    let of = |node: &Node| {
        let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        addresses.filter_map(|one| Some((node.name_any(), one.address.parse().ok()?))).collect::<Vec<_>>()
    };
    Some(nodes.iter().flat_map(of).collect())
}

/// Returns the setup that `init` would create. It is used to validate the configuration of a host that is not
/// set up yet.
fn planned_setup(options: &Options) -> Setup {
    let name = options.name.as_deref().unwrap_or("master").trim().to_owned();
    Setup {
        cluster: Cluster { settings: options.new_cluster_settings(), ..Cluster::default() },
        host: options.host(Role::Master, name, Ipv4Addr::LOCALHOST.into()),
    }
}

fn apply(steps: &Steps, handle: &Handle) -> Result<String> {
    let (mut setup, sources) = (Setup::read()?, Sources::for_command()?);
    let options = sources.options().unwrap_or_default();
    steps.step("checks", |progress| {
        let has_pool = !options.load_balancer_addresses.is_empty();
        let nodes = has_pool.then(|| handle.block_on(node_addresses(&setup))).flatten();
        warnings(&options).iter().for_each(|text| progress.note(text));
        check::ensure_valid(&validate(&sources, &setup, &nodes.unwrap_or_default()))
    })?;
    let mut is_changed = false;
    steps.step("the cluster's settings", |progress| {
        let exchanged = handle
            .block_on(async { timeout(SETTINGS_TIMEOUT, sync_settings(&setup, &options, &sources)).await });
        match exchanged.map_err(Error::api("reach the API")).flatten() {
            Ok((settings, changed)) => (setup.cluster.settings, is_changed) = (settings, changed),
            // Continue anyway: the new configuration may be what makes the API server work again.
            Err(error) => progress
                .note(&format!("warning: {}; only this host's options are applied", error.with_cause())),
        }
        Ok::<_, Error>(())
    })?;
    restart::all(&setup, steps, handle)?;
    if let Some(why) = Unit::of(&setup.host).iter().find_map(|unit| LastKnownGood::read(unit.name()).rejected)
    {
        let or_flags = sources.lines().next().map(|_| format!(" or {}", sources::FLAGS)).unwrap_or_default();
        return Err(Error::Refused(format!(
            "{why}, so this host runs with its last working configuration. journalctl -u trireme -u kubelet has the \
             cause: correct {CONFIG}{or_flags}, and run this command again"
        )));
    }
    let others = if is_changed {
        "The cluster's settings have changed. tls-san, load-balancer-addresses and ingress need nothing more; for any \
         other setting, run trireme config apply on each other host.\n"
    } else {
        ""
    };
    Ok(format!("\n{} runs with its configuration.\n{others}", setup.host.name))
}

/// Applies a master's options to the cluster's settings. Returns the settings and whether they changed.
async fn sync_settings(setup: &Setup, options: &Options, sources: &Sources) -> Result<(Settings, bool)> {
    let settings =
        info::get_as_host(&setup.host).await?.settings.unwrap_or_else(|| setup.cluster.settings.clone());
    let mut wanted = options.apply_to(&settings);
    // An empty list removes the values.
    for (key, list, given) in [
        ("tls-san", &mut wanted.tls_san, &options.tls_san),
        ("load-balancer-addresses", &mut wanted.load_balancer_addresses, &options.load_balancer_addresses),
    ] {
        if sources.line_of(key, "").is_some() {
            list.clone_from(given);
        }
    }
    if setup.host.role == Role::Worker || wanted == settings {
        return Ok((settings, false));
    }
    info::update_settings(&api::connect(&setup.host.paths.config.join("admin.conf")).await?, &wanted).await?;
    Ok((wanted, true))
}
