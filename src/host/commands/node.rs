//! Makes a host a Node: for `init`, `join` and `restore`, and as `trireme node enable` on a master that has no kubelet.

use cluster::{api::connect, conflicts::is_ready, nodes};
use host_base::{
    Consent, DryRun, Error, Result, Steps,
    os::{address, disks},
    waiting::wait,
};
use host_config::{
    components::{HostKind, Role},
    kubelet::kubelet_config,
    options::Options,
    setup::Setup,
};
use machine::{
    converge::{self, Goal},
    node, preflight,
    records::setup,
    runtime::NodeRuntime,
    sources,
};
use pki::Mode;
use tokio::runtime::Handle;

use crate::{
    certs,
    launch::{own_address, request::Request},
};

/// `trireme node …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum NodeCommand {
    /// Start a kubelet on this master, so that it is a Node and runs pods. The control plane keeps running.
    Enable {
        /// Taint the Node, so that only pods that tolerate the control-plane taint run on it.
        #[arg(long)]
        dedicated: bool,
        /// Consent to changes of the host.
        #[command(flatten)]
        consent: Consent,
        /// Whether to print the plan only.
        #[command(flatten)]
        plan: DryRun,
    },
}

/// Adds a kubelet to a master.
pub(crate) fn enable(command: &NodeCommand, steps: &Steps, handle: &Handle) -> Result<String> {
    let NodeCommand::Enable { dedicated, consent, plan } = *command;
    let mut setup = setup::read()?;
    if setup.host.is_worker() {
        return Err(Error::Refused("a worker is a Node already: run this on a master".into()));
    }
    if setup.host.is_witness() {
        return Err(Error::Refused(
            "a witness runs no pods: run trireme leave, and join again without --witness".into(),
        ));
    }
    own_address::refuse_copy(&setup, handle)?;
    if !setup.host.is_master_node() {
        let request = Request::new(&Options { dedicated: dedicated.then_some(true), ..Options::default() })?;
        if request.options.no_kubelet == Some(true) {
            return Err(Error::Refused(
                "/etc/trireme/config.yaml sets no-kubelet: remove that line first".into(),
            ));
        }
        let wanted = request.options.host(Role::Master, setup.host.name.clone(), setup.host.address);
        setup.host.kind = HostKind::MasterNode;
        setup.host.runtime = wanted.runtime;
        setup.host.paths.runtime = wanted.paths.runtime;
        steps.step("checks", |progress| {
            request.check_options(&setup)?;
            disks::check(&setup.host.paths.kubelet)?;
            preflight::check_kubelet(&setup.host, progress)?;
            preflight::check_requirements(&setup)?;
            preflight::changes(&setup, plan.consent(consent), progress)
        })?;
        if plan.dry_run {
            return preview(&setup, &[]);
        }
        request.save()?;
        steps.step("kernel modules and settings", |_| converge::prepare_kernel(&setup))?;
        prepare(&setup, &request.options, steps)?;
    } else if plan.dry_run {
        return converge::preview(&setup, Goal::Running(&[])).map(DryRun::report);
    } else if !setup.host.paths.kubelet_yaml().exists() {
        disks::check(&setup.host.paths.kubelet)?;
        prepare(&setup, &sources::current_options(), steps)?;
    }
    steps.step("start", |_| converge::start(&setup))?;
    let notes = await_node(&setup, steps, handle)?;
    Ok(format!("\n{} is a Node: kubectl get nodes shows it.\n{notes}", setup.host.name))
}

/// The plan of a command that sets up this host, for `--dry-run`, after the command's own actions.
pub(crate) fn preview(setup: &Setup, first: &[&str]) -> Result<String> {
    let of_node =
        setup.host.is_node().then_some("configure the container runtime and the kubelet, and import images");
    let own = first.iter().copied().chain(of_node).map(str::to_owned);
    Ok(DryRun::report(own.chain(converge::preview(setup, Goal::Running(&[]))?)))
}

/// Prepares the container runtime and the kubelet's files, unless the host has no kubelet. A master needs its CAs first.
pub(crate) fn prepare(setup: &Setup, options: &Options, steps: &Steps) -> Result<()> {
    prepare_files(setup, options, false, steps)
}

/// Like [`prepare`], but keeps the kubelet's configuration, which the operator may have edited.
pub(crate) fn prepare_again(setup: &Setup, options: &Options, steps: &Steps) -> Result<()> {
    prepare_files(setup, options, true, steps)
}

fn prepare_files(setup: &Setup, options: &Options, keeps_config: bool, steps: &Steps) -> Result<()> {
    if !setup.host.is_node() {
        return Ok(());
    }
    node::configure(setup, options)?;
    NodeRuntime::of(&setup.host).prepare(steps)?;
    if setup.host.is_master() {
        certs::issue_bootstrap(setup)?;
    }
    let file = setup.host.paths.kubelet_yaml();
    if keeps_config && file.exists() {
        return Ok(());
    }
    Ok(pki::write(&file, &kubelet_config(&setup.cluster, &setup.host, address::resolvers()), Mode::Public)?)
}

/// Waits for this host's Node, if the host has a kubelet. Returns a note if the Node cannot run pods yet.
pub(crate) fn await_node(setup: &Setup, steps: &Steps, handle: &Handle) -> Result<String> {
    if !setup.host.is_node() {
        return Ok(String::new());
    }
    let node = steps.step("node Ready", |progress| {
        handle.block_on(async {
            let started = async || nodes::ready_node(setup).await;
            let node =
                wait("this node to become Ready", "journalctl -u kubelet has details", progress, started)
                    .await?;
            if setup.host.is_master() {
                let client = connect(&setup.host.paths.admin_conf()).await?;
                nodes::label_master(&client, &setup.host.name).await?;
            }
            Ok::<_, Error>(node)
        })
    })?;
    Ok(match nodes::pressure(&node) {
        Some(what) => format!(
            "The Node cannot run pods yet: {what}. Free some space, or set other thresholds (evictionHard in \
             /var/lib/kubelet/config.yaml).\n"
        ),
        None if !is_ready(&node) => {
            "The Node becomes Ready when you have installed a network plug-in.\n".into()
        }
        None => String::new(),
    })
}
