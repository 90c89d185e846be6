//! `trireme init`: creates a cluster with this host as its first master.
//!
//! Nothing is changed until all checks have passed. The CAs and certificates are in `/etc/kubernetes/pki`, as
//! with kubeadm.

use std::{fs, net::IpAddr, path::Path, time::Duration};

use backup::shared::{self, Take};
use cluster::{
    addons::built_in,
    api::{self, JOURNAL_HINT, apply, connect_to, wait_until_ready},
    dns_ready,
    info::ClusterInfo,
    join_secret::MasterSecret,
};
use host_base::{Changes, Consent, DryRun, Error, Result, Steps, os::address};
use host_config::{
    components::{API_PORT, Cluster, Master, Role, url},
    options::{Options, endpoint_url},
    paths::ROOT_KUBECONFIG,
    setup::Setup,
};
use machine::{
    converge, keys, kubectl, preflight,
    records::unfinished::{self, Job},
    sources, store_folder,
    virtual_ip::unused_address,
};
use meta::network::Family;
use tokio::runtime::Handle;

use crate::{
    launch::{check, leftovers, obstacles, repetition, request::Request},
    {certs, node, token},
};

/// The flags of `trireme init`.
#[derive(clap::Args, Clone, Debug)]
pub struct InitFlags {
    /// Consent to changes of the host.
    #[command(flatten)]
    pub consent: Consent,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
    /// The options of the host and the cluster.
    #[command(flatten)]
    pub options: Options,
}

/// The TTL of the first bootstrap token.
const FIRST_TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);
/// The TTL of the first join command for masters, which gives the cluster's keys.
const MASTER_TOKEN_TTL: Duration = Duration::from_secs(2 * 3600);

/// Sets up the master and waits until its API server is ready. Returns the join commands for other hosts.
pub(crate) fn init(flags: &InitFlags, steps: &Steps, runtime: &Handle) -> Result<String> {
    match repetition::member(runtime)? {
        Some(setup) if !setup.cluster.joined => repetition::confirm(&setup, &flags.options),
        _ => create(flags, None, steps, runtime),
    }
}

/// Creates the cluster. The hosts that have `secret` can join it too.
pub(crate) fn create(
    flags: &InitFlags,
    secret: Option<&MasterSecret>,
    steps: &Steps,
    runtime: &Handle,
) -> Result<String> {
    let job = Job::new(&["init"], &flags.options);
    job.refuse_other()?;
    let changes = Changes::new(flags.plan, steps);
    let (setup, options) = match job.resume()? {
        Some(setup) => (setup, sources::current_options()),
        None => {
            let request = Request::new(&flags.options)?;
            let (setup, endpoint) = check_host(flags, &request, &job, steps, runtime)?;
            prepare(&setup, &endpoint, &request, &job, &changes)?;
            (setup, request.options)
        }
    };
    changes.unlisted(|| obstacles::check_all(&setup))?;
    node::start(&setup, &options, &changes)?;
    changes.end_with("apply the add-ons, and create join tokens", || finish(setup, secret, steps, runtime))
}

fn finish(setup: Setup, secret: Option<&MasterSecret>, steps: &Steps, runtime: &Handle) -> Result<String> {
    let paths = &setup.host.paths;
    let addons = built_in::manifests(&setup.cluster.settings, address::has_resolver());
    let joining = bootstrap_cluster(&setup, &api::endpoint(paths)?, &addons, steps, runtime)?;
    shared::sync(&setup.host, Take::Edited, runtime)?;
    if let Some(secret) = secret {
        let activate = async {
            token::activate(&api::connect_locally(&setup.host).await?, secret, FIRST_TOKEN_TTL).await
        };
        steps.step("the secrets for joining", |_| runtime.block_on(activate))?;
    }
    let note = kubectl::note().map(|note| format!("\n{note}")).unwrap_or_default();
    if dns_ready::is_expected(&setup) {
        steps.step("cluster DNS", |progress| {
            runtime.block_on(dns_ready::wait_for_pod(&setup, &paths.admin_conf(), progress))
        })?;
    }
    unfinished::finish().map(|()| joining + &note)
}

/// Checks the host. Returns its setup and the URL of the endpoint.
fn check_host(
    flags: &InitFlags,
    request: &Request,
    job: &Job,
    steps: &Steps,
    runtime: &Handle,
) -> Result<(Setup, String)> {
    preflight::check_unused()?;
    let options = &request.options;
    let toward = options.endpoint.as_deref().map(endpoint_url).transpose()?;
    let family = Family::of(options.new_cluster_settings().service_network.primary());
    let own = match address::choose(options.address, toward.as_deref())? {
        own if options.address.is_none() && Family::of(own) != family => address::default_address(family)?,
        own => own,
    };
    let host = request.host(Role::Master, own)?;
    let endpoint = endpoint(options.endpoint.as_deref(), host.address)?;
    let masters = vec![Master { name: host.name.clone(), address: host.address }];
    let token = pki::Token::random().id().to_owned();
    let mut setup = Setup {
        cluster: Cluster { token, masters, settings: options.new_cluster_settings(), ..Cluster::default() },
        host,
    };
    let pki = setup.host.paths.pki();
    steps.step("checks", |progress| {
        leftovers::warn_of_loopback_port(progress);
        preflight::check(&setup.host, progress)?;
        leftovers::check_store(&setup.host, options)?;
        // The keys of an interrupted init were never used.
        if !job.is_begun_with_any_options() {
            leftovers::check_keys_for_init(&pki)?;
        }
        request.check(&setup)?;
        shared::check(&setup.host, &options.backup, Take::All, runtime)?;
        preflight::check_requirements(&setup)?;
        if options.address.is_none()
            && let Some(text) = address::alternatives_note(setup.host.address)
        {
            progress.note(&text);
        }
        for text in check::pool::unreachable(options, &address::subnets()) {
            progress.note(&format!("warning: {text}"));
        }
        preflight::changes(&setup, flags.plan.consent(flags.consent), progress)
    })?;
    setup.cluster.virtual_address = steps.step("the endpoint", |_| match options.endpoint {
        Some(_) => virtual_ip(&endpoint),
        None => Ok(None),
    })?;
    Ok((setup, endpoint))
}

/// Writes the files that the components need to start.
fn prepare(setup: &Setup, endpoint: &str, request: &Request, job: &Job, changes: &Changes<'_>) -> Result<()> {
    node::prepare_kernel(setup, changes)?;
    changes.unlisted(|| job.begin())?;
    request.save_as(changes)?;
    let wanted = converge::certificates(setup, endpoint, &request.options);
    certs::issue_first(setup, &wanted, changes, || keys::remove_incomplete(&wanted.shared))?;
    node::prepare(setup, &request.options, changes)?;
    let create = || store_folder::create(&store_folder::of(&setup.host));
    changes.make(&format!("create the store of a cluster at {endpoint}"), create).map(drop)
}

/// Returns the address of `endpoint` if the masters are to serve it as a virtual IP. In that case, fails if
/// this host lacks keepalived.
pub(crate) fn virtual_ip(endpoint: &str) -> Result<Option<IpAddr>> {
    let address = unused_address(endpoint)?;
    if address.is_some() {
        preflight::check_balancer(Role::Master)?;
    }
    Ok(address)
}

/// Waits for this master's API server, applies the add-ons and cluster-info, and returns the join commands.
/// The endpoint is checked last, so that everything else is done if the operator's load balancer still needs
/// fixing.
pub(crate) fn bootstrap_cluster(
    setup: &Setup,
    endpoint: &str,
    addons: &[String],
    steps: &Steps,
    runtime: &Handle,
) -> Result<String> {
    let paths = &setup.host.paths;
    let admin = paths.admin_conf();
    let here = url(setup.host.address, API_PORT);
    steps.step("API server", |progress| {
        runtime.block_on(wait_until_ready(&admin, &here, JOURNAL_HINT, progress))?;
        store_folder::confirm(&store_folder::of(&setup.host))
    })?;
    let (for_worker, for_master) = steps.step("add-ons and join token", |_| {
        let authority = cluster::api::authority(paths)?;
        let info = ClusterInfo::new(endpoint, &authority, &setup.cluster);
        runtime.block_on(async {
            let client = connect_to(&admin, &here).await?;
            for manifest in addons {
                apply(&client, manifest).await?;
            }
            info.publish(&client).await?;
            let invitation = token::create(&client, FIRST_TOKEN_TTL).await?;
            Ok::<_, Error>((invitation.command(None), token::invite_master(&client, MASTER_TOKEN_TTL).await?))
        })
    })?;
    let hint = "make sure that the endpoint forwards to port 6443 of this host. All other steps are done: trireme token \
        create [--master] then prints the join command";
    steps.step("API at the endpoint", |progress| {
        runtime.block_on(wait_until_ready(&admin, endpoint, hint, progress))
    })?;
    let notes = node::await_node(setup, steps, runtime)?;
    Ok(format!(
        "\nThe cluster serves at {endpoint}.{}\n{notes}\nAs root, add a worker within 24 hours\n\n  {for_worker}\n\nor a \
         master within 2 hours\n\n  {for_master}\n\nLater, trireme token create [--master] prints a new join command.\n",
        install_root_kubeconfig(&admin),
    ))
}

/// The URL of the API endpoint: the given `HOST[:PORT]`, or else `address`.
pub(crate) fn endpoint(given: Option<&str>, address: IpAddr) -> Result<String> {
    match given {
        Some(text) => endpoint_url(text),
        None => Ok(url(address, API_PORT)),
    }
}

/// Copies the admin kubeconfig for root's kubectl, unless root has a kubeconfig. Returns a hint for the
/// operator.
pub(crate) fn install_root_kubeconfig(admin: &Path) -> String {
    let target = Path::new(ROOT_KUBECONFIG);
    let copy =
        || fs::read_to_string(admin).is_ok_and(|text| pki::write(target, &text, pki::Mode::Secret).is_ok());
    let has_it = match fs::read(target) {
        Ok(there) => fs::read(admin).is_ok_and(|ours| ours == there),
        Err(_) => !target.is_symlink() && copy(),
    };
    if has_it {
        " Root's kubectl uses it.".into()
    } else {
        format!(" For kubectl: export KUBECONFIG={}", admin.display())
    }
}

#[cfg(test)]
mod tests {
    use host_config::components::host_of;

    use super::*;

    #[test]
    fn an_existing_balancer_is_used_and_not_replaced() {
        let (address, config) = (IpAddr::from([10, 0, 0, 1]), tempfile::tempdir().unwrap());
        let url = endpoint(Some("127.0.0.2:8443"), address).unwrap();
        assert_eq!(virtual_ip(&url).unwrap(), None, "the address is in use");
        let mut setup = Setup::example(Role::Master);
        setup.host.paths.config = config.path().into();
        let master = converge::certificates(&setup, &url, &Options::default());
        assert_eq!(master.sans, ["127.0.0.2"]);
        pki::ensure_host(&master).unwrap();
        assert_eq!(cluster::api::endpoint(&setup.host.paths).unwrap(), url);
        let cluster = Cluster { masters: vec![Master { name: "m1".into(), address }], ..Cluster::default() };
        assert_eq!(ClusterInfo::new(&url, "authority", &cluster).addresses(), "127.0.0.2:8443");
    }

    #[test]
    fn endpoints_as_people_type_them() {
        let check = |given: Option<&str>, expect: Option<(&str, &str)>| {
            let found = endpoint(given, IpAddr::from([10, 0, 0, 1])).ok();
            let found = found.map(|url| (url.clone(), host_of(&url).unwrap()));
            let found = found.as_ref().map(|(url, host)| (url.as_str(), host.as_str()));
            assert_eq!(found, expect, "{given:?}");
        };
        check(None, Some(("https://10.0.0.1:6443", "10.0.0.1")));
        check(Some("k8s.example.com"), Some(("https://k8s.example.com:6443", "k8s.example.com")));
        check(Some("https://k8s.example.com:443/"), Some(("https://k8s.example.com:443", "k8s.example.com")));
        check(Some("[fd00::1]:6443"), Some(("https://[fd00::1]:6443", "fd00::1")));
        check(Some("a b"), None);
        check(Some("x/y"), None);
        check(Some(""), None);
    }
}
