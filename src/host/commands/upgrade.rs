//! `trireme upgrade`: another version on every host, one after the other, masters first.
//!
//! Keeps true: no host is touched before all others are as well as they were; what fails ends the upgrade there, and the
//! former package goes the same way back.

use std::{
    fs::File,
    path::{Path, PathBuf},
    time::Duration,
};

use k8s_openapi::api::apps::v1::Deployment;
use kube::Api;
use tokio::runtime::Handle;

use crate::{
    Error, Result, Steps,
    cluster::{
        api::{apply, connect, directly, is_serving},
        health::{self, Heartbeat},
        rolling::{self, Rolling, Ssh, Target},
        skew,
        store_members::{self, Group},
    },
    commands::{init, join},
    config::{
        components::{API_PORT, Role, url},
        setup::Setup,
    },
    machine::{containerd, exec},
};

/// The flags of `trireme upgrade`.
#[derive(clap::Args, Clone, Debug)]
pub struct UpgradeFlags {
    /// The Debian package to install. Without it, and with --here, this host goes over to the installed one.
    #[arg(required_unless_present = "here")]
    pub package: Option<PathBuf>,
    /// Only this host.
    #[arg(long)]
    pub here: bool,
    /// SSH access to the other hosts.
    #[command(flatten)]
    pub ssh: Ssh,
}

/// Installs the package that comes in, and goes over to it.
const INSTALL: &str = "set -e; file=$(mktemp); trap 'rm $file' EXIT; cat >$file; dpkg --install $file >&2; trireme upgrade --here";

/// Upgrades all hosts, or this one.
pub(crate) fn upgrade(flags: &UpgradeFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let setup = Setup::read()?;
    let masters = handle.block_on(cluster_version(&setup));
    let fits = |version: &str| skew::check(setup.host.role, version, &masters);
    let Some(package) = &flags.package else {
        fits(serve::version::KUBERNETES)?;
        return here(&setup, steps, handle);
    };
    let (version, kubernetes) = examine(package)?;
    fits(&kubernetes)?;
    let install = |target: &Target| {
        let file = File::open(package).map_err(Error::file("read", package))?;
        rolling::execute(&flags.ssh, target, INSTALL, file)
    };
    if flags.here {
        install(&Target::here(&setup))?;
        return Ok(format!("\n{} runs {version}.\n", setup.host.name));
    }
    let otherwise = ", or type trireme upgrade --here on each host, masters first";
    let hosts = Rolling::begin(&setup, &flags.ssh, otherwise, handle)?;
    hosts.each(&format!("runs {version}"), steps, handle, install).map_err(|error| {
        Error::Refused(format!(
            "{error}. The hosts after it are as they were. The former package goes the same way: trireme upgrade FORMER.deb"
        ))
    })?;
    steps.step("cluster DNS", |_| {
        handle.block_on(restart_dns(&setup.host.places.config.join("admin.conf")))
    })?;
    Ok(format!("\nAll {} hosts run {version}.\n", hosts.len()))
}

/// The version of Kubernetes that the masters run; this program's if they do not answer, as an upgrade may be the repair.
async fn cluster_version(setup: &Setup) -> String {
    let kubeconfig = if setup.host.role == Role::Master { "admin.conf" } else { "kubelet.conf" };
    let asked = async {
        let client = connect(&setup.host.places.config.join(kubeconfig)).await.ok()?;
        Some(client.apiserver_version().await.ok()?.git_version)
    };
    let answer = tokio::time::timeout(Duration::from_secs(5), asked).await.ok().flatten();
    answer.unwrap_or_else(|| serve::version::KUBERNETES.to_owned())
}

/// The version of a package that is this program's, and the version of Kubernetes in it.
fn examine(package: &Path) -> Result<(String, String)> {
    let file = package.display().to_string();
    let field = |name| exec::run("dpkg-deb", &["--field", &file, name]).map(|text| text.trim().to_owned());
    let found = format!("{} for {}", field("Package")?, field("Architecture")?);
    let wanted = format!("trireme for {}", exec::run("dpkg", &["--print-architecture"])?.trim());
    if found != wanted {
        return Err(Error::Refused(format!("{file} is {found}: give a package of {wanted}")));
    }
    // The first packages do not name it.
    let kubernetes = Some(field("Kubernetes-Version")?).filter(|version| !version.is_empty());
    Ok((field("Version")?, kubernetes.unwrap_or_else(|| "v1.35.0".into())))
}

/// Rolls cluster DNS over to the image that the workers have now, unless the cluster has another DNS.
async fn restart_dns(kubeconfig: &Path) -> Result<()> {
    let deployments: Api<Deployment> = Api::namespaced(connect(kubeconfig).await?, "kube-system");
    match deployments.restart("kube-dns").await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        restarted => restarted.map(drop).map_err(Error::api("restart the Deployment kube-system/kube-dns")),
    }
}

/// Takes this host to the installed program, with what that brings along: a worker's images, the hosts' permissions.
fn here(setup: &Setup, steps: &Steps, handle: &Handle) -> Result<String> {
    let done = take_over(setup, steps, handle)?;
    if setup.host.role == Role::Worker {
        containerd::prepare(steps)?;
        return Ok(format!(
            "{done}After the last worker: kubectl -n kube-system rollout restart deployment kube-dns\n"
        ));
    }
    let (admin, server) = (setup.host.places.config.join("admin.conf"), url(setup.host.address, API_PORT));
    steps.step("permissions of hosts", |_| {
        handle.block_on(async { apply(&directly(&admin, &server).await?, init::ROLES).await })
    })?;
    Ok(done)
}

/// Has this host's components run from the program that is installed now, and waits until they do their work.
pub(crate) fn take_over(setup: &Setup, steps: &Steps, handle: &Handle) -> Result<String> {
    let (name, address) = (&setup.host.name, setup.host.address);
    let config = &setup.host.places.config;
    steps.step("restart", |_| {
        setup.start()?;
        exec::run("systemctl", &["restart", setup.unit()])
    })?;
    let (kubeconfig, mut heartbeat) = (config.join("kubelet.conf"), Heartbeat::default());
    let works = async || {
        if setup.host.role == Role::Worker {
            heartbeat.check(&kubeconfig, name).await?;
            return join::is_ready(&kubeconfig, name).await;
        }
        let mut group =
            Group::reach(&config.join("pki"), &[address]).await.map_err(|error| error.to_string())?;
        store_members::votes(&mut group, address).await?;
        let client = directly(&config.join("admin.conf"), &url(address, API_PORT)).await;
        is_serving(&client.map_err(|error| error.to_string())?).await
    };
    steps.step("ready", |say| handle.block_on(health::settled(setup.unit(), say, works)))?;
    Ok(format!("\n{name} runs the installed program.\n"))
}
