//! `trireme join`: adds a worker, and runs the steps that workers and masters share.
//!
//! Invariants:
//! - The cluster is trusted only if its CA matches the hash on the command line.
//! - Nothing is changed until the cluster has accepted the token.

use std::{fs, net::Ipv4Addr};

use backup::shared::{self, Take};
use cluster::{
    api,
    ca_transfer::{self, Key},
    conflicts::{self, JoiningHost},
    discovery::{Discovered, bootstrap, find, parse_token, try_token, urls},
    info::ClusterInfo,
    reachability, skew,
};
use host_base::{
    Changes, Consent, DryRun, Error, Result, StepProgress, Steps, error::warn, os::address, release,
};
use host_config::{
    balancer,
    components::{Cluster, HostKind, Role, unnamed_masters},
    options::Options,
    setup::Setup,
};
use machine::{
    preflight,
    records::unfinished::{self, Job},
    sources,
};
use pki::{Credential, Kubeconfig, Mode};
use tokio::runtime::Handle;

use crate::{
    launch::{leftovers, obstacles, repetition, request::Request},
    {init, join_master, node, token},
};

/// The flags of `trireme join`.
#[derive(clap::Args, Clone, Debug)]
pub struct JoinFlags {
    /// Address of the cluster's API, as printed by `trireme init`. If several are given, the first that
    /// responds is used to discover the masters.
    #[arg(value_name = "HOST[:PORT],…")]
    pub addresses: String,
    /// Bootstrap token of the cluster.
    #[arg(long)]
    pub token: String,
    /// Hash of the cluster CA's public key: `sha256:…`.
    #[arg(long, value_name = "HASH")]
    pub discovery_token_ca_cert_hash: String,
    /// Join as a master instead of a worker.
    #[arg(long, visible_alias = "control-plane", requires = "certificate_key")]
    pub master: bool,
    /// With --master: run only a member of the store, which votes and keeps the data, but leaves leadership, the API
    /// and pods to the others. It lets a cluster of two masters outlive either.
    #[arg(long, requires = "master")]
    pub witness: bool,
    /// Key that decrypts the cluster's CA keys, as printed by `trireme token create --master`. Required with
    /// --master.
    #[arg(long, value_name = "KEY", env = "TRIREME_CERTIFICATE_KEY", hide_env_values = true)]
    pub certificate_key: Option<String>,
    /// Do not check that a master can connect to this host's address.
    #[arg(long)]
    pub skip_address_check: bool,
    /// Consent to changes of the host.
    #[command(flatten)]
    pub consent: Consent,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
    /// The options of the host.
    #[command(flatten)]
    pub options: Options,
}

/// Adds this host and waits until it is ready. Returns the message for the operator.
pub(crate) fn join(flags: &JoinFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let role = if flags.master { Role::Master } else { Role::Worker };
    if let Some(setup) = repetition::member(handle)?.filter(|setup| has_joined(setup, role, flags)) {
        return repetition::confirm(&setup, &flags.options);
    }
    // The token is left out of the job's identity, so that a join whose token has expired can be resumed with
    // a new token.
    let words = ["join", if flags.master { "master" } else { "worker" }, &flags.discovery_token_ca_cert_hash];
    let job = Job::new(&words, &flags.options);
    job.refuse_other()?;
    let changes = Changes::new(flags.plan, steps);
    let (mut setup, options) = match job.resume()? {
        Some(setup) => {
            if role == Role::Worker {
                changes.make("give the kubelet this token", || replace_token(&setup, &flags.token))?;
            }
            (setup, sources::current_options())
        }
        None => {
            let request = Request::new(&flags.options)?;
            let (setup, found) = check(flags, role, &request, steps, handle)?;
            let certificate_key = if flags.master { flags.certificate_key.as_deref() } else { None };
            let setup = match certificate_key {
                Some(key) => {
                    let authorities = steps.step("the cluster's CAs", |_| {
                        handle.block_on(ca_transfer::fetch(&found.client, &Key::parse(key)?))
                    })?;
                    join_master::prepare(setup, &request, found, &authorities, &job, &changes, handle)?
                }
                None => prepare_worker(setup, &request, &found, &job, &changes)?,
            };
            (setup, request.options)
        }
    };
    changes.unlisted(|| obstacles::check_all(&setup))?;
    if role == Role::Master {
        changes.step("add the store member", |_| handle.block_on(join_master::add_member(&mut setup)))?;
    }
    node::start(&setup, &options, &changes)?;
    changes.end_with("wait until this host works", || finish(setup, role, steps, handle))
}

fn finish(setup: Setup, role: Role, steps: &Steps, handle: &Handle) -> Result<String> {
    let text = match role {
        Role::Master => join_master::await_master(&setup, steps, handle)?,
        Role::Worker => {
            format!("\nNode {} has joined the cluster: kubectl get nodes shows it.\n", setup.host.name)
        }
    };
    if role == Role::Master {
        warn(shared::sync(&setup.host, Take::Edited, handle));
        warn(shared::check(&setup.host, &sources::own_options().backup, Take::Edited, handle));
    }
    let notes = node::await_node(&setup, steps, handle)?;
    token::erase(&setup.host)?;
    unfinished::finish()?;
    Ok(text + &notes)
}

/// Whether a host is in the cluster that the flags name, in this role.
fn has_joined(Setup { host, .. }: &Setup, role: Role, flags: &JoinFlags) -> bool {
    let bundle = api::authority(&host.paths).unwrap_or_default();
    let wanted = flags.discovery_token_ca_cert_hash.trim();
    let is_there = pki::ca_certificates(&bundle).any(|(hash, _)| hash.eq_ignore_ascii_case(wanted));
    is_there && host.role() == role && host.is_witness() == flags.witness
}

/// Checks the host and the cluster, and returns the host's setup.
fn check(
    flags: &JoinFlags,
    role: Role,
    request: &Request,
    steps: &Steps,
    handle: &Handle,
) -> Result<(Setup, Discovered)> {
    let urls = urls(&flags.addresses)?;
    // The address is chosen later, because it depends on the route to the cluster.
    let mut host = request.host(role, Ipv4Addr::UNSPECIFIED.into())?;
    if flags.witness {
        host.kind = HostKind::Witness;
    }
    steps.step("checks", |progress| {
        check_role_options(role, &request.options)?;
        leftovers::warn_of_loopback_port(progress);
        preflight::check(&host, progress)?;
        leftovers::check_store(&host, &request.options)?;
        if role == Role::Worker {
            leftovers::check_keys_for_join(&host.paths.pki(), &[])?;
        }
        Ok::<_, Error>(())
    })?;
    let found = steps.step("the cluster, its CA and the token", |progress| {
        handle.block_on(async {
            let found = find(&urls, &flags.token, &flags.discovery_token_ca_cert_hash, progress).await?;
            try_token(&found).await?;
            let masters =
                found.client.apiserver_version().await.map_err(Error::api("ask for the version"))?;
            release::check_cluster(&masters.git_version)?;
            skew::check(role, serve::version::KUBERNETES, &masters.git_version)?;
            host.address = address::choose(request.options.address, Some(&found.url))?;
            let address = if request.options.is_behind_nat() { None } else { Some(host.address) };
            let new = JoiningHost { role, name: &host.name, address };
            conflicts::check(&new, &found.client, &found.anonymous, progress).await?;
            Ok::<_, Error>(found)
        })
    })?;
    let settings = found.info.settings.clone().unwrap_or_default();
    let mut setup = Setup { cluster: Cluster { joined: true, settings, ..Cluster::default() }, host };
    steps.step("the cluster's settings", |progress| {
        check_cluster(&found.info, &setup)?;
        check_same_endpoint(&request.options, &found.info, &setup)?;
        request.check(&setup)?;
        preflight::check_requirements(&setup)?;
        preflight::changes(&setup, flags.plan.consent(flags.consent), progress)
    })?;
    // This comes after the warnings about the firewall, which say how to open the port.
    if !flags.skip_address_check && !request.options.is_behind_nat() {
        let address = setup.host.address;
        let check = |progress: &mut StepProgress| {
            handle.block_on(reachability::check(&found.client, role, address, progress))
        };
        steps.step(&format!("the address {address}"), check)?;
    }
    match role {
        Role::Master => setup.cluster.virtual_address = found.info.virtual_address,
        Role::Worker => setup.cluster.masters = unnamed_masters(&found.info.masters),
    }
    if !balancer::unit_names(&setup).is_empty() {
        preflight::check_balancer(role)?;
    }
    Ok((setup, found))
}

/// Rejects master-only options on a worker.
fn check_role_options(role: Role, options: &Options) -> Result<()> {
    let of_masters = [("dedicated", options.dedicated), ("no-kubelet", options.no_kubelet)];
    match of_masters.iter().find(|(_, value)| role == Role::Worker && *value == Some(true)) {
        Some((name, _)) => {
            Err(Error::Refused(format!("{name} is an option of masters: remove it, or join with --master")))
        }
        None => Ok(()),
    }
}

/// Rejects a cluster that this host cannot join now.
fn check_cluster(info: &ClusterInfo, Setup { cluster, host }: &Setup) -> Result<()> {
    let others = info.names.iter().filter(|name| **name != host.name);
    let (witnesses, servers): (Vec<_>, Vec<_>) =
        others.partition(|name| cluster.settings.witnesses.contains(*name));
    let why = if cluster.settings.transition.is_some() {
        "a trireme change is unfinished: wait for it, or run trireme change --resume on a master"
    } else if host.is_witness() && servers.len() < witnesses.len() + 2 {
        "a witness needs two more masters than the cluster has witnesses: join another master first"
    } else {
        return Ok(());
    };
    Err(Error::Refused(why.into()))
}

/// Rejects an `endpoint` option that differs from the cluster's endpoint.
fn check_same_endpoint(options: &Options, info: &ClusterInfo, setup: &Setup) -> Result<()> {
    match options
        .endpoint
        .as_deref()
        .map(|given| init::endpoint(Some(given), setup.host.address))
        .transpose()?
    {
        Some(given) if given != info.endpoint => Err(Error::Refused(format!(
            "the option endpoint is {given}, and the cluster has {}: correct or remove the option",
            info.endpoint
        ))),
        _ => Ok(()),
    }
}

fn prepare_worker(
    setup: Setup,
    request: &Request,
    found: &Discovered,
    job: &Job,
    changes: &Changes<'_>,
) -> Result<Setup> {
    let Discovered { info, token, .. } = found;
    let endpoint = if info.masters.is_empty() { &info.endpoint } else { balancer::LOCAL_URL };
    node::prepare_kernel(&setup, changes)?;
    changes.unlisted(|| job.begin())?;
    request.save_as(changes)?;
    changes.make("give the kubelet the cluster's CA and the token", || {
        let paths = &setup.host.paths;
        pki::write(&paths.ca_cert(), &info.authority, Mode::Public)?;
        Ok(bootstrap(endpoint, &info.authority, token).write(&paths.bootstrap_conf())?)
    })?;
    node::prepare(&setup, &request.options, changes)?;
    Ok(setup)
}

/// Replaces the token in the bootstrap kubeconfig that an unfinished join left behind with `token`.
fn replace_token(setup: &Setup, token: &str) -> Result<()> {
    let file = setup.host.paths.bootstrap_conf();
    let text = fs::read_to_string(&file).map_err(Error::file("read", &file))?;
    let damaged =
        || Error::Refused(format!("{} is damaged: run trireme reset, and join again", file.display()));
    let credential = Credential::Token(parse_token(token)?.text());
    let old = Kubeconfig::parse(&text).ok_or_else(damaged)?;
    if old.credential != credential {
        Kubeconfig { credential, ..old }.write(&file)?;
    }
    Ok(())
}
