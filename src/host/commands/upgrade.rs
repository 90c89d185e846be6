//! `trireme upgrade`: installs another version on all hosts: on the masters one at a time, then on batches of workers.
//!
//! A host is upgraded only when all hosts that were ready at the start are ready again. A failure stops the
//! upgrade, and the same command continues it. To roll back, the operator runs the same command with the previous package.

mod flags_file;

use std::{
    fs::File,
    io::{self, IsTerminal, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use backup::shared::{self, Take};
use cluster::{
    addons::built_in,
    api::{apply, connect, connect_locally, create_missing},
    privileged, sites, skew,
};
use host_base::{Changes, DryRun, Error, Result, Steps, error::warn, parallel::in_parallel, release};
use host_config::{
    components::HostKind,
    settings::{Hardening, Settings, Tunnel},
    setup::Setup,
};
use k8s_openapi::api::{apps::v1::Deployment, core::v1::Namespace};
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use machine::{
    package::{LIST_INSTALLED, Package},
    records::{journal::Entry, setup},
    sources,
};
use process::Limit;
use serde_json::json;
use serve::version::{KUBERNETES, ROLLBACK_ANNOTATION, minor_of};
use tokio::runtime::Handle;

use crate::{
    defaults, hold, node, restart,
    rolling::{self, Rollout, Ssh, Target},
    token,
};

/// The wait for an API server, which the upgrade may be meant to repair.
const API_TIMEOUT: Duration = Duration::from_secs(5);

/// The flags of `trireme upgrade`.
#[derive(clap::Args, Clone, Debug)]
pub struct UpgradeFlags {
    /// Debian package to install. With --here it may be omitted: this host's components then restart with the
    /// version that is already installed.
    #[arg(required_unless_present_any = ["here", "finish", "check_files", "adopt_defaults"])]
    pub package: Option<PathBuf>,
    /// Upgrade only this host.
    #[arg(long)]
    pub here: bool,
    /// Only move cluster DNS to its new image, and give the cluster this release's defaults. Run this on a master, after
    /// the last host was upgraded with --here.
    #[arg(long, conflicts_with_all = ["package", "here"])]
    pub finish: bool,
    /// Only check the files of this host's kubelet.
    #[arg(long, hide = true)]
    pub check_files: bool,
    /// Only give the cluster this release's defaults, unless that has failed before. The agent runs this.
    #[arg(long, hide = true)]
    pub adopt_defaults: bool,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
    /// SSH access to the other hosts.
    #[command(flatten)]
    pub ssh: Ssh,
}

/// Upgrades all hosts, or this one.
pub(crate) fn upgrade(flags: &UpgradeFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let setup = setup::read()?;
    if flags.check_files {
        return crate::launch::check::kubelet_files(&setup).map(|()| String::new());
    }
    if flags.adopt_defaults {
        return defaults::adopt(true, steps, handle);
    }
    if flags.finish {
        let restart = || handle.block_on(restart_dns(&setup.host.paths.admin_conf()));
        let finish = || restart().map(|()| defaults::finish(setup.clone(), steps, handle));
        return flags
            .plan
            .perform("restart cluster DNS, and give the cluster the defaults that it lacks", finish);
    }
    if flags.package.is_some() && !flags.here {
        // The cluster's settings may change during the wait.
        return hold::exclusively(flags.plan, steps, handle, || {
            install_or_restart(&setup::read()?, flags, steps, handle)
        });
    }
    install_or_restart(&setup, flags, steps, handle)
}

fn install_or_restart(setup: &Setup, flags: &UpgradeFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    restart::check(setup)?;
    let masters = handle.block_on(cluster_version(setup));
    let fits = |version: &str| skew::check(setup.host.role(), version, &masters);
    let changes = Changes::new(flags.plan, steps);
    let Some(file) = &flags.package else {
        release::check_cluster(&masters)?;
        check_release()?;
        fits(KUBERNETES)?;
        if setup.host.is_master() {
            shared::check(&setup.host, &sources::own_options().backup, Take::Edited, handle)?;
        }
        if let Some(sources) = flags_file::converted(setup)? {
            changes.step(flags_file::TITLE, |_| flags_file::save(&sources))?;
        }
        return upgrade_local(setup, changes, handle);
    };
    let package = Package::open(file)?;
    fits(&package.kubernetes)?;
    check_features(&package, &setup.cluster.settings, setup.host.kind == HostKind::Master)?;
    if !flags.here {
        return upgrade_all(&package, setup, flags, steps, handle);
    }
    let target = Target::local(setup);
    steps.step("checks", |_| check_dependencies(&package, std::slice::from_ref(&target), &flags.ssh))?;
    changes.end_with(&format!("install {}, and restart this host's components", package.version), || {
        announce_rollback(&package, setup, steps, handle);
        steps.step("install and restart", |_| {
            send(&package, &target, &flags.ssh).and_then(|()| install(&package, &target, &flags.ssh))
        })?;
        Ok(format!("\n{} runs {}.\n", setup.host.name, package.version))
    })
}

fn upgrade_all(
    package: &Package,
    setup: &Setup,
    UpgradeFlags { ssh, plan, .. }: &UpgradeFlags,
    steps: &Steps,
    handle: &Handle,
) -> Result<String> {
    let otherwise = ", or run trireme upgrade --here on each host, masters first";
    let (mut hosts, mut done) = steps.step("checks", |_| {
        let hosts = Rollout::begin(setup, ssh, otherwise, handle)?;
        check_features(package, &setup.cluster.settings, hosts.has_plain_master())?;
        check_dependencies(package, hosts.targets(), ssh).map(|with_version| (hosts, with_version))
    })?;
    // The version alone is not enough: the package may be installed, and the restart still to come.
    let progress = || Entry::Upgrade.record().text().ok().flatten().unwrap_or_default();
    let (line, count) = (|name: &str| format!("{} {name}\n", package.sha256), hosts.targets().len());
    done.retain(|name| progress().contains(&line(name)));
    hosts.skip(&done);
    let title = format!("runs {}", package.version);
    if plan.dry_run {
        return Ok(DryRun::report(hosts.preview(&title)));
    }
    steps.step("copy the package to all hosts", |_| send_to_all(package, hosts.targets(), ssh))?;
    announce_rollback(package, setup, steps, handle);
    let work = |batch: &[Target]| {
        let installed = in_parallel(batch, |target| install(package, target, ssh));
        let record =
            |target: &Target| Entry::Upgrade.record().write_text(&(progress() + &line(&target.name)));
        batch.iter().zip(installed).map(|(target, done)| done.and_then(|()| record(target))).collect()
    };
    hosts.for_each_batch(&title, steps, handle, work).map_err(|error| {
        Error::Refused(format!(
            "{error}. The hosts after this step are as they were. To go on, run the same command again. To roll back, install \
             the previous package: trireme upgrade FORMER.deb"
        ))
    })?;
    steps.step("cluster DNS", |_| handle.block_on(restart_dns(&setup.host.paths.admin_conf())))?;
    Entry::Upgrade.record().remove()?;
    let notes = handle.block_on(defaults::exceptions(setup));
    Ok(format!("\nAll {count} hosts run {}.\n{notes}", package.version))
}

fn send_to_all(package: &Package, targets: &[Target], ssh: &Ssh) -> Result<()> {
    let send = |target: &Target| send(package, target, ssh).map_err(unchanged_because_of(target));
    in_parallel(targets, send).into_iter().collect()
}

fn send(package: &Package, target: &Target, ssh: &Ssh) -> Result<()> {
    let input = File::open(&package.file).map_err(Error::file("read", &package.file))?;
    rolling::execute(ssh, target, &package.receive_script(), input).map(drop)
}

fn install(package: &Package, target: &Target, ssh: &Ssh) -> Result<()> {
    rolling::execute(ssh, target, &package.install_script(), io::empty()).map(drop)
}

fn unchanged_because_of(target: &Target) -> impl FnOnce(Error) -> Error {
    |error| Error::Refused(format!("nothing was changed, because of {}: {error}", target.name))
}

/// Makes the API servers report the package's version of Kubernetes, if it is an earlier one. A failure is only shown,
/// because the rollback may be what repairs the API.
fn announce_rollback(package: &Package, setup: &Setup, steps: &Steps, handle: &Handle) {
    if setup.host.is_master() && minor_of(&package.kubernetes) < minor_of(KUBERNETES) {
        let announce = async {
            let client = connect(&setup.host.paths.admin_conf()).await?;
            set_rollback(client, Some(&package.kubernetes)).await
        };
        let title = format!("the API reports Kubernetes {}", package.kubernetes);
        if let Err(error) = steps.step(&title, |_| handle.block_on(announce)) {
            eprintln!("warning: {error}");
        }
    }
}

async fn set_rollback(client: kube::Client, version: Option<&str>) -> Result<()> {
    let patch = Patch::Merge(json!({"metadata": {"annotations": {ROLLBACK_ANNOTATION: version}}}));
    let patched = Api::<Namespace>::all(client).patch("kube-system", &PatchParams::default(), &patch).await;
    patched.map(drop).map_err(Error::api("annotate the namespace kube-system"))
}

/// Fails if the package is too old for a feature that the cluster uses. A plain master serves the API, and is not a Node.
fn check_features(package: &Package, settings: &Settings, has_plain_master: bool) -> Result<()> {
    let Some(what) = unknown_to_format(package.format, settings, has_plain_master) else { return Ok(()) };
    Err(Error::Refused(format!(
        "{} cannot run this cluster, and nothing was changed: that release does not support {what}",
        package.file.display()
    )))
}

/// Fails if this host is too old for the installed program, which may have come from neither package nor archive.
fn check_release() -> Result<()> {
    let done = process::output("sh", &["-c", &release::host_check()], Limit::BRIEF)?;
    if done.status.success() { Ok(()) } else { Err(Error::Refused(done.errors.trim().into())) }
}

/// Fails if a host is too old for the package, or if its kubelet would not start again.
fn check_host(package: &Package, target: &Target, ssh: &Ssh) -> Result<()> {
    let of_release = if release::is_oldest(&package.version) { String::new() } else { release::host_check() };
    // Release 1.0.0 exits with 2, for the unknown flag.
    let script = of_release + "trireme upgrade --check-files || [ $? != 1 ]";
    rolling::execute(ssh, target, &script, io::empty()).map(drop).map_err(unchanged_because_of(target))
}

/// Fails if [`check_host`] does, or if a host lacks packages that `package` depends on. Returns the hosts that
/// have its version already.
fn check_dependencies(package: &Package, targets: &[Target], ssh: &Ssh) -> Result<Vec<String>> {
    let (mut problems, mut with_version) = (String::new(), Vec::new());
    let examine = |target: &Target| {
        let installed = rolling::execute(ssh, target, LIST_INSTALLED, io::empty()).map_err(|error| {
            Error::Refused(format!("cannot list the packages of {}: {error}", target.name))
        })?;
        check_host(package, target, ssh).map(|()| installed)
    };
    for (target, installed) in targets.iter().zip(in_parallel(targets, examine)) {
        let installed = installed?;
        with_version.extend(package.is_installed(&installed).then(|| target.name.clone()));
        let missing = package.missing_dependencies(&installed);
        if !missing.is_empty() {
            problems += &format!("\n{}: apt-get satisfy '{}'", target.name, missing.join(", "));
        }
    }
    if problems.is_empty() {
        return Ok(with_version);
    }
    Err(Error::Refused(format!(
        "hosts lack packages that {} depends on, and nothing was changed. Install them first:{problems}",
        package.file.display()
    )))
}

/// Returns the Kubernetes version of the masters. If they do not respond, returns this binary's version
/// instead of failing, because the upgrade may be what repairs them.
async fn cluster_version(setup: &Setup) -> String {
    let asked = async { version(&connect(&setup.host.kubeconfig()).await?).await };
    asked.await.unwrap_or_else(|_| KUBERNETES.to_owned())
}

/// The version of an API server.
async fn version(client: &kube::Client) -> Result<String> {
    let late = |_| {
        Error::Refused(format!("the API server has not stated its version in {} s", API_TIMEOUT.as_secs()))
    };
    let answer = tokio::time::timeout(API_TIMEOUT, client.apiserver_version()).await.map_err(late)?;
    Ok(answer.map_err(Error::api("read the API server's version"))?.git_version)
}

/// Names a feature that this cluster uses and that a downgrade would silently drop, if the package has this
/// `Host-Format`.
fn unknown_to_format(format: u8, settings: &Settings, has_plain_master: bool) -> Option<&'static str> {
    let features = [
        // Format 4 would not finish the change that a master has begun by itself.
        (5, settings.transition.is_some(), "this release's trireme change, which is unfinished"),
        (
            5,
            has_plain_master && settings.pod_tunnel == Tunnel::Wireguard,
            "WireGuard with masters that are not Nodes. First run trireme change --pod-tunnel none",
        ),
    ];
    features.into_iter().find(|(since, is_used, _)| format < *since && *is_used).map(|(.., what)| what)
}

/// Restarts cluster DNS so that it uses the nodes' new image, unless the cluster has another DNS.
async fn restart_dns(kubeconfig: &Path) -> Result<()> {
    let deployments: Api<Deployment> = Api::namespaced(connect(kubeconfig).await?, "kube-system");
    match deployments.restart("kube-dns").await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        restarted => restarted.map(drop).map_err(Error::api("restart the Deployment kube-system/kube-dns")),
    }
}

/// Whether this master still runs 1.0.
async fn runs_earlier(setup: &Setup) -> Result<bool> {
    Ok(setup.host.is_server()
        && version(&connect_locally(&setup.host).await?).await?.contains("+trireme.1.0."))
}

/// Keeps privileged pods possible where they are in use, before this master begins to ask their authors for a permission.
async fn label_namespaces(setup: &Setup) -> Result<()> {
    if setup.cluster.settings.hardening == Hardening::None {
        return Ok(());
    }
    privileged::label(&connect_locally(&setup.host).await?).await.map(drop)
}

/// `trireme upgrade` of 1.0.0 drops this program's output, but shares its terminal with the upgrade of its own host.
fn show_on_terminal(text: &str) {
    if !io::stdout().is_terminal()
        && let Ok(mut terminal) = File::options().write(true).open("/dev/tty")
    {
        let _ = terminal.write_all(text.as_bytes());
    }
}

/// Restarts this host's components with the installed binary, and installs its images and RBAC rules.
fn upgrade_local(setup: &Setup, changes: Changes<'_>, handle: &Handle) -> Result<String> {
    let steps = changes.steps;
    let is_earlier = handle.block_on(runs_earlier(setup));
    let was_earlier = matches!(is_earlier, Ok(true));
    let label =
        || changes.make("label the namespaces", || handle.block_on(label_namespaces(setup))).map(drop);
    let labelled = if was_earlier { label() } else { is_earlier.map(drop) };
    warn(changes.unlisted(|| handle.block_on(sites::keep_http(setup))));
    changes.make("restart this host", || {
        restart::all(setup, steps, handle).and_then(|()| token::erase(&setup.host))
    })?;
    changes.details(|| restart::preview(setup))?;
    if setup.host.is_master() {
        // The next master's upgrade looks for the password in the store.
        warn(changes.unlisted(|| shared::sync(&setup.host, Take::Edited, handle)));
    }
    if setup.host.is_server() {
        changes.step("RBAC rules for hosts", |_| {
            let client = handle.block_on(connect_locally(&setup.host))?;
            handle.block_on(apply(&client, built_in::RBAC))?;
            handle.block_on(create_missing(&client, built_in::REPLICATED))?;
            handle.block_on(set_rollback(client, None))
        })?;
    }
    let mut done = format!("\n{} runs the installed program.\n", setup.host.name);
    if let Err(error) = labelled {
        eprintln!(
            "warning: {error}, so namespaces may lack a label. See \"Pods that reach their node\" in docs/admission.md"
        );
    }
    if setup.host.is_node() {
        node::import_images(setup, &changes)?;
        done += "After the last node, run trireme upgrade --finish on a master.\n";
    }
    changes.conclude(|| {
        let exceptions = handle.block_on(defaults::exceptions(setup));
        if was_earlier {
            show_on_terminal(&exceptions);
        }
        Ok(done + &exceptions)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downgrade_is_possible_unless_new_features_are_used() {
        let mut settings = Settings::of_new_cluster();
        assert_eq!(
            [unknown_to_format(4, &settings, false), unknown_to_format(5, &settings, true)],
            [None; 2]
        );
        assert!(unknown_to_format(4, &settings, true).is_some_and(|what| what.contains("--pod-tunnel none")));
        settings.pod_tunnel = Tunnel::None;
        assert_eq!(unknown_to_format(4, &settings, true), None);
    }
}
