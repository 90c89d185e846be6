//! `trireme join`: a further worker, or the way in for a master.
//!
//! Keeps true: the cluster is believed only when its certificate authority has the hash that was typed; nothing is changed
//! before it has accepted the token.

use admin::Mode;
use tokio::runtime::Handle;

use crate::{
    Consent, Error, Result, Steps,
    cluster::{
        ca_transfer::{self, Key},
        conflicts::{self, Newcomer},
        discovery::{Found, bootstrap, find, try_token, urls},
        info::ClusterInfo,
        skew,
    },
    commands::{init, join_master, node},
    config::{
        balancer,
        components::{Cluster, Role, nameless},
        options::Options,
        request::Request,
        setup::Setup,
    },
    machine::{address, kernel, preflight},
};

/// The flags of `trireme join`.
#[derive(clap::Args, Clone, Debug)]
pub struct JoinFlags {
    /// Where the cluster's API is, as `trireme init` prints it. Of several addresses the first that answers is asked: the
    /// cluster itself says where its masters are.
    #[arg(value_name = "HOST[:PORT],…")]
    pub addresses: String,
    /// A bootstrap token of the cluster.
    #[arg(long)]
    pub token: String,
    /// The hash of the cluster's certificate authority: `sha256:…`.
    #[arg(long, value_name = "HASH")]
    pub discovery_token_ca_cert_hash: String,
    /// Make it a master, not a worker.
    #[arg(long, visible_alias = "control-plane", requires = "certificate_key")]
    pub master: bool,
    /// For a master: the key to the cluster's authorities, as `trireme token create --master` prints it.
    #[arg(long, value_name = "KEY")]
    pub certificate_key: Option<String>,
    /// Consent to changes of the host.
    #[command(flatten)]
    pub consent: Consent,
    /// The options of the host.
    #[command(flatten)]
    pub options: Options,
}

/// Adds this host, and waits until it is ready. Returns a text for whoever has typed the command.
pub(crate) fn join(flags: &JoinFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let role = if flags.master { Role::Master } else { Role::Worker };
    let (urls, request) = (urls(&flags.addresses)?, Request::new(&flags.options)?);
    let host = request.host(role, address::address(request.options.address)?)?;
    steps.step("checks", |say| {
        suits(role, &request.options)?;
        preflight::check(&host, say)
    })?;
    let found = steps.step("the cluster, its authority and the token", |say| {
        handle.block_on(async {
            let found = find(&urls, &flags.token, &flags.discovery_token_ca_cert_hash, say).await?;
            try_token(&found).await?;
            let new = Newcomer { role, name: &host.name, address: host.address };
            conflicts::check(&new, &found.client, &found.nobody, say).await?;
            let masters =
                found.client.apiserver_version().await.map_err(Error::api("ask for the version"))?;
            skew::check(role, serve::version::KUBERNETES, &masters.git_version)?;
            Ok::<_, Error>(found)
        })
    })?;
    let settings = found.info.settings.clone().unwrap_or_default();
    let setup = Setup { cluster: Cluster { joined: true, settings, ..Cluster::default() }, host };
    steps.step("the cluster's settings", |say| {
        same_endpoint(&request.options, &found.info, &setup)?;
        request.check(&setup)?;
        preflight::changes(&setup, flags.consent, say)
    })?;
    let Some(key) = flags.certificate_key.as_deref().filter(|_| flags.master) else {
        return worker(setup, &request, &found, steps, handle);
    };
    let authorities = steps.step("the cluster's authorities", |_| {
        handle.block_on(ca_transfer::fetch(&found.client, &Key::parse(key)?))
    })?;
    join_master::join(setup, &request, found.info, &authorities, steps, handle)
}

/// Refuses options of masters on a worker.
fn suits(role: Role, options: &Options) -> Result<()> {
    let of_masters = [("dedicated", options.dedicated), ("no-kubelet", options.no_kubelet)];
    match of_masters.iter().find(|(_, value)| role == Role::Worker && *value == Some(true)) {
        Some((name, _)) => {
            Err(Error::Refused(format!("{name} is an option of masters: remove it, or join with --master")))
        }
        None => Ok(()),
    }
}

/// Refuses an option `endpoint` that is not the cluster's.
fn same_endpoint(options: &Options, info: &ClusterInfo, setup: &Setup) -> Result<()> {
    match options
        .endpoint
        .as_deref()
        .map(|given| init::endpoint(Some(given), setup.host.address))
        .transpose()?
    {
        Some(given) if given != info.endpoint => Err(Error::Refused(format!(
            "the option endpoint is {given}, and the cluster has {}, which cannot change: correct or remove the option",
            info.endpoint
        ))),
        _ => Ok(()),
    }
}

fn worker(
    mut setup: Setup,
    request: &Request,
    found: &Found,
    steps: &Steps,
    handle: &Handle,
) -> Result<String> {
    let Found { info, token, .. } = found;
    let is_unbalanced = !info.masters.is_empty();
    if is_unbalanced {
        preflight::balancer(Role::Worker)?;
    }
    let endpoint = if is_unbalanced { balancer::LOCAL } else { &info.endpoint };
    setup.cluster.masters = nameless(&info.masters);
    steps.step("kernel modules and settings", |_| kernel::prepare())?;
    request.save()?;
    let config = &setup.host.places.config;
    admin::write(&config.join("pki/ca.crt"), &info.authority, Mode::Public)?;
    bootstrap(endpoint, &info.authority, token).write(&config.join("bootstrap-kubelet.conf"))?;
    node::prepare(&setup, &request.options, steps)?;
    steps.step("start", |_| setup.start())?;
    let notes = node::await_node(&setup, steps, handle)?;
    Ok(format!(
        "\nNode {} has joined the cluster at {}: kubectl get nodes shows it there.\n{notes}",
        setup.host.name,
        info.addresses()
    ))
}
