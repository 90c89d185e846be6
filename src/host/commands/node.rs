//! Makes a host a Node: for `init`, `join` and `restore`, and as `trireme node enable` on a master that has no kubelet.

use cluster::{api::connect, conflicts::is_ready, nodes};
use host_base::{Changes, Consent, DryRun, Error, Result, Steps, os::disks, waiting::wait};
use host_config::{
    components::{HostKind, Role},
    options::Options,
    runtime::Runtime,
    setup::Setup,
};
use machine::{
    converge::{self, Goal, Stage},
    preflight,
    records::setup,
    runtime::NodeRuntime,
    sources,
};
use tokio::runtime::Handle;

use crate::launch::{own_address, request::Request};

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
    let changes = Changes::new(plan, steps);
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
        request.save_as(&changes)?;
        prepare_kernel(&setup, &changes)?;
        prepare(&setup, &request.options, &changes)?;
    } else if !setup.host.paths.kubelet_yaml().exists() {
        disks::check(&setup.host.paths.kubelet)?;
        prepare(&setup, &sources::current_options(), &changes)?;
    }
    start(&setup, &sources::current_options(), &changes)?;
    changes.conclude(|| {
        let notes = await_node(&setup, steps, handle)?;
        Ok(format!("\n{} is a Node: kubectl get nodes shows it.\n{notes}", setup.host.name))
    })
}

fn reach(name: &str, setup: &Setup, goal: Goal<'_>, changes: &Changes<'_>) -> Result<()> {
    changes.step(name, |_| converge::reach(setup, goal))?;
    changes.details(|| converge::preview(setup, goal))
}

pub(crate) fn prepare_kernel(setup: &Setup, changes: &Changes<'_>) -> Result<()> {
    reach("kernel modules and settings", setup, Goal::Kernel, changes)
}

/// Brings the host to its description. `options` are those of `config.yaml` by then.
pub(crate) fn start(setup: &Setup, options: &Options, changes: &Changes<'_>) -> Result<()> {
    changes.step("start", |_| converge::start(setup))?;
    changes.details(|| converge::preview_start(setup, &[], options))
}

/// Prepares the container runtime and the kubelet's files, unless the host has no kubelet. A master needs its CAs first.
pub(crate) fn prepare(setup: &Setup, options: &Options, changes: &Changes<'_>) -> Result<()> {
    prepare_with(Goal::Kubelet { keeps_config: false }, setup, options, changes)
}

/// Like [`prepare`], with this goal for the kubelet's files.
pub(crate) fn prepare_with(
    files: Goal<'_>,
    setup: &Setup,
    options: &Options,
    changes: &Changes<'_>,
) -> Result<()> {
    let name = match setup.host.runtime {
        _ if !setup.host.is_node() => return Ok(()),
        Runtime::Containerd => "containerd",
        Runtime::Docker => "Docker and cri-dockerd",
        Runtime::Other => "the container runtime",
    };
    reach(name, setup, Goal::Runtime(Stage::Setup, options), changes)?;
    import_images(setup, changes)?;
    reach("the kubelet's files", setup, files, changes)
}

pub(crate) fn import_images(setup: &Setup, changes: &Changes<'_>) -> Result<()> {
    let import = || NodeRuntime::of(&setup.host).update_images(changes.steps);
    changes.make("import the pause and DNS images", import).map(drop)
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
