//! Cleans a host that has parted from its cluster, for `reset` and `leave`. Every step can be repeated.
//!
//! Invariant: a store that must be set aside is deleted by no run, forced or not, and neither are its keys.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::Duration,
};

use cluster::{
    api::{connect, connect_to},
    nodes,
};
use host_base::{
    Changes, Error, Result, conclude, error,
    os::{disks, files, mounts::Mounts},
};
use host_config::{
    components::{API_PORT, Host, url},
    options::Options,
    paths::{
        BUILT_IN_IMAGES_DIR, CONFIG, FLAGS, FORMER_CLUSTER_FILE, HOST_JSON, HostPaths, KUBEADM_COPY_DIR,
    },
    settings::{Settings, Tunnel},
    setup::Setup,
    units::{PROXY_FAILURE_FILE, Unit},
};
use machine::{
    cleanup::{self, Cleanup, LOCAL_VOLUMES},
    cni,
    converge::{self, Goal, Stage},
    durable, firewall,
    inventory::kubelet_settings,
    records::{
        journal::Entry,
        leaving::{Departure, Leaving},
        previous_cluster,
    },
    runtime::NodeRuntime,
    set_aside::SetAside,
};
use meta::rules::logind;
use process::Limit;
use tokio::runtime::Handle;

use crate::{
    kubeadm::static_pods,
    launch::{obstacles, request},
    status,
};

/// Timeout for deleting this master's Node through another master.
const DELETE_NODE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for reporting that this worker has stopped.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The failures that a forced run has passed over.
#[derive(Default)]
struct Failures {
    is_forced: bool,
    messages: Vec<String>,
}

impl Failures {
    /// Returns a failure, or in a forced run records it and returns `None`.
    fn pass<T>(&mut self, done: Result<T>) -> Result<Option<T>> {
        match done {
            Err(error) if self.is_forced => {
                let message = error.with_cause();
                if !self.messages.contains(&message) {
                    self.messages.push(message);
                }
                Ok(None)
            }
            done => done.map(Some),
        }
    }

    fn pass_each(&mut self, all: impl IntoIterator<Item = Result<()>>) -> Result<()> {
        all.into_iter().try_for_each(|done| self.pass(done).map(drop))
    }

    fn note(&self) -> String {
        if self.messages.is_empty() {
            return String::new();
        }
        format!(
            "\nNot everything was removed. Correct these failures, and run trireme reset again:\n- {}",
            self.messages.join("\n- ")
        )
    }
}

/// The outcome of [`clean`]. A second run continues the command until it is concluded.
pub(crate) struct Cleaned {
    /// Notes on what is left.
    pub(crate) notes: String,
    aside: Option<SetAside>,
    has_failures: bool,
}

impl Cleaned {
    /// Prints the result, and removes the command's record unless a second run has failures to correct.
    pub(crate) fn conclude(self, headline: &str) -> Result<String> {
        conclude(&format!("\n{headline}{}\n", self.notes), || {
            // A full disk must not fail a reset that is complete.
            error::warn(self.aside.map(SetAside::finish).transpose().map(drop));
            if self.has_failures { Ok(()) } else { Leaving::forget() }
        })
    }
}

/// Fails if the host's files could not be deleted after its pods have stopped. Changes nothing.
pub(crate) fn check(setup: &Setup) -> Result<()> {
    plan(&setup.host, mounts_without_pods(&setup.host)?, &mut Failures::default()).map(drop)
}

fn mounts_without_pods(host: &Host) -> Result<Mounts> {
    Ok(Mounts::read()?.without_those_below(&cleanup::volume_folders(&host.paths.kubelet)?))
}

/// The actions of [`remove_files`].
fn preview_files(leaving: &Leaving, failures: &mut Failures) -> Result<Vec<String>> {
    let host = &leaving.setup.host;
    let kept = keeps_store(leaving).then_some(&host.paths.store);
    let aside = kept.into_iter().flat_map(|store| files_of_store(host).chain([store.clone()]));
    let (mut cleanup, _) = plan(host, mounts_without_pods(host)?, failures)?;
    cleanup.doomed.retain(|path| kept.is_none_or(|store| !path.starts_with(store)));
    let aside = aside.filter(|path| path.exists()).map(|path| format!("set aside {}", path.display()));
    let deleted = cleanup.doomed.iter().map(|path| format!("remove {}", path.display()));
    Ok(aside.chain(deleted).chain(converge::preview(&leaving.setup, Goal::Clean)?).collect())
}

/// Closes this host's connections through WireGuard, whose last data the kernel would send again without the tunnel. Not
/// every kernel can do that.
fn close_encrypted_connections(settings: &Settings) {
    for range in settings.pod_network.iter().filter(|_| settings.pod_tunnel == Tunnel::Wireguard) {
        let _ =
            process::output("ss", &["--kill", "--tcp", "--numeric", "dst", &range.to_string()], Limit::BRIEF);
    }
}

/// Stops the components and pods on this host and deletes their data. A forced run never fails.
pub(crate) fn clean(
    leaving: &Leaving,
    is_forced: bool,
    changes: &Changes<'_>,
    handle: &Handle,
) -> Result<Cleaned> {
    let setup = &leaving.setup;
    // A full disk must not prevent a reset, which frees space.
    let _ = changes.unlisted(|| leaving.write());
    let mut failures = Failures { is_forced, ..Failures::default() };
    failures.pass(changes.step("stop", |_| converge::stop(setup)))?;
    changes.details(|| converge::preview(setup, Goal::Stopped))?;
    let mut notes = departure_note(leaving) + &missing_disks_note(&setup.host);
    if setup.host.is_node() {
        notes.extend(changes.step("remove the pods", |_| remove_pods(setup, &mut failures))?);
        changes.details(|| converge::preview(setup, Goal::Runtime(Stage::Removal, &Options::default())))?;
        if changes.make("withdraw the Node", || Ok(handle.block_on(delete_node(leaving))))? == Some(false) {
            notes += &format!(" Remove its node object with: kubectl delete node {}", setup.host.name);
        }
    }
    changes.step("remove rules and routes", |_| {
        close_encrypted_connections(&setup.cluster.settings);
        let program = std::env::current_exe().map_err(Error::file("find", "this program"));
        failures
            .pass(program.and_then(|program| {
                Ok(process::run(program, &["kube-proxy", "--cleanup"], Limit::BRIEF)?)
            }))?;
        // The bridge does not exist until the first pod has run.
        if setup.host.is_node() {
            failures.pass(
                process::output("ip", &["link", "delete", "cni0"], Limit::BRIEF).map_err(Error::from),
            )?;
        }
        failures.pass(firewall::close(setup.cluster.settings.pod_network))
    })?;
    let removed = changes.step("remove files", |_| {
        remove_files(leaving, &mut failures).inspect_err(|_| drop(durable::sync()))
    });
    changes.details(|| preview_files(leaving, &mut failures))?;
    let (staying, aside) = failures.pass(removed)?.flatten().unzip();
    notes.extend(staying);
    if Path::new(KUBEADM_COPY_DIR).exists() {
        notes += &format!(
            "\n{KUBEADM_COPY_DIR} stays, with the files of the control plane from before the takeover."
        );
    }
    if Path::new(CONFIG).exists() {
        notes += &format!("\n{CONFIG} stays, and applies to the next init, join or restore.");
    }
    Ok(Cleaned { notes: notes + &failures.note(), aside, has_failures: !failures.messages.is_empty() })
}

fn departure_note(leaving: &Leaving) -> String {
    let name = &leaving.setup.host.name;
    match leaving.departure {
        Departure::StillMember => {
            format!(" It is still a member of the store: run trireme remove {name} on another master.")
        }
        Departure::Copy | Departure::CopyOfRunning => {
            format!(" It was a copy of {name}, which keeps its place in the cluster.")
        }
        _ => String::new(),
    }
}

fn missing_disks_note(host: &Host) -> String {
    let folders = Unit::of(host).iter().flat_map(|unit| obstacles::required_folders(host, *unit));
    let points: BTreeSet<PathBuf> = folders.filter_map(|folder| disks::unmounted(&folder)).collect();
    let note = |point: &PathBuf| {
        format!(" The disk at {} is not mounted, so this host's data on it stay there.", point.display())
    };
    points.iter().map(note).collect()
}

/// Removes the pods and their mounts. Returns notes on what may be left.
fn remove_pods(setup: &Setup, failures: &mut Failures) -> Result<String> {
    let (paths, mut notes) = (&setup.host.paths, String::new());
    if UnixStream::connect(&paths.runtime).is_err()
        && files::entries(&paths.kubelet.join("pods")).is_ok_and(|pods| !pods.is_empty())
    {
        notes += " The container runtime does not answer, so containers may still run: reboot this host.";
    }
    failures.pass(NodeRuntime::of(&setup.host).remove_pods())?;
    failures.pass(cleanup::unmount_volumes(&paths.kubelet))?;
    if let Err(error) = converge::release_runtime(setup) {
        notes += &format!(" The runtime may keep its registries and proxy: {}.", error.with_cause());
    }
    Ok(notes)
}

/// Deletes this master's Node through another master. Returns `false` if the operator must delete it, as for
/// a worker, which is not permitted to.
async fn delete_node(Leaving { setup, departure, .. }: &Leaving) -> bool {
    match departure {
        Departure::Worker => {
            let report = async {
                let client = connect(&setup.host.paths.kubelet_conf()).await?;
                nodes::report_stopped(&client, &setup.host.name).await
            };
            // Otherwise the cluster notices within a minute.
            let _ = tokio::time::timeout(REPORT_TIMEOUT, report).await;
            return false;
        }
        // The last master's Node is deleted with the cluster, and a copy has none of its own.
        Departure::Last | Departure::Copy | Departure::CopyOfRunning => return true,
        Departure::Removed | Departure::RemovedEarlier | Departure::StillMember => {}
    }
    let Host { name, address, paths, .. } = &setup.host;
    let admin = paths.admin_conf();
    for other in setup.other_masters() {
        let delete = async {
            nodes::delete_at(&connect_to(&admin, &url(other, API_PORT)).await?, name, *address).await
        };
        if matches!(tokio::time::timeout(DELETE_NODE_TIMEOUT, delete).await, Ok(Ok(()))) {
            return true;
        }
    }
    false
}

/// Plans the deletion of all files but those of the host's description. Also returns whether local volumes stay.
fn plan(host: &Host, mounts: Mounts, failures: &mut Failures) -> Result<(Cleanup, bool)> {
    let (paths, is_master) = (&host.paths, host.is_master());
    let mut cleanup = Cleanup::new(mounts, fs::read_to_string(CONFIG).unwrap_or_default());
    let mut has_volumes = false;
    // After a takeover, the kubelet's directory and the logs are those of kubeadm's running kubelet.
    if host.is_node() {
        failures.pass(cleanup.add_logs(&pod_logs(host)))?;
        has_volumes = failures.pass(cleanup.add_kubelet(&paths.kubelet))? == Some(true);
    }
    let network = [paths.cni_data.join("trireme"), cni::own_file(host), paths.policy_gate()];
    let of_logind = [logind::DROP_IN, logind::FORMER_DROP_IN]
        .into_iter()
        .map(|name| Path::new(logind::DROP_IN_DIR).join(name))
        .filter(|file| fs::read_to_string(file).is_ok_and(|text| text.starts_with(logind::HEADER)));
    let fixed = [
        status::HISTORY.as_ref(),
        FLAGS.as_ref(),
        PROXY_FAILURE_FILE.as_ref(),
        Entry::Rotation.file(),
        Entry::KeyRotation.file(),
    ];
    network
        .into_iter()
        .chain(cleanup::root_kubeconfig_copy(paths))
        .chain(paths.kubeconfigs(host.is_node()))
        .chain(fixed.map(PathBuf::from))
        .chain(of_logind)
        .try_for_each(|path| failures.pass(cleanup.add(&path)).map(drop))?;
    if is_master {
        failures.pass(cleanup.add_store(&paths.store))?;
    }
    failures.pass(cleanup.add_pki(&paths.pki()))?;
    // A store that this host does not run, such as one on a disk that was not mounted at a reset, is not deleted.
    let other_store = HostPaths::standard().store.join("member").exists().then_some("store");
    let stay: Vec<&str> = is_master.then_some("former-cluster").into_iter().chain(other_store).collect();
    failures.pass(cleanup.add_state(&stay))?;
    failures.pass_each(cleanup.blocked.drain(..).map(Err))?;
    Ok((cleanup, has_volumes))
}

/// The folder of the pods' logs, according to the kubelet's configuration.
fn pod_logs(host: &Host) -> PathBuf {
    kubelet_settings(host)
        .get("podLogsDir")
        .and_then(|folder| folder.as_str())
        .unwrap_or("/var/log/pods")
        .into()
}

/// Sets aside or deletes the host's files. Returns notes on what stays, and what was set aside.
fn remove_files(leaving: &Leaving, failures: &mut Failures) -> Result<(String, SetAside)> {
    let host = &leaving.setup.host;
    // On a full disk, this makes room for what is set aside.
    failures.pass(files::remove(Path::new(BUILT_IN_IMAGES_DIR)))?;
    let mut aside = SetAside::begin("reset")?;
    if keeps_store(leaving) {
        set_aside(host, &mut aside).map_err(|error| {
            Error::Refused(format!(
                "the store, the keys and the other files stay, because they cannot be set aside: {}. If the disk is \
                 full, free 1 MiB",
                error.with_cause()
            ))
        })?;
    }
    if let Some(cluster) = previous_cluster::identity(&host.paths.pki()) {
        // The record only adds a check to a later restore, so a full disk need not stop the reset.
        let _ = previous_cluster::record(Path::new(FORMER_CLUSTER_FILE), &cluster);
    }
    // The flags of a takeover are the old control plane's, and exist nowhere else.
    if !(Path::new(KUBEADM_COPY_DIR).exists() || !host.is_node() && static_pods::has_kubelet()) {
        failures.pass(request::remove_added_flags())?;
    }
    let (cleanup, has_volumes) = plan(host, Mounts::read()?, failures)?;
    failures.pass_each(cleanup.delete())?;
    failures.pass(converge::clean(&leaving.setup))?;
    let mut notes = aside.sentence().map(|sentence| format!("\n{sentence}")).unwrap_or_default();
    failures.pass(files::remove(Path::new(HOST_JSON)))?;
    // The record lets a second run finish, so it is removed last, also on the disk.
    failures.pass(durable::sync())?;
    if has_volumes {
        notes += &format!(
            "\nIts local volumes stay in {}, for a restore or a new join. Delete them if you need neither.",
            host.paths.kubelet.join(LOCAL_VOLUMES).display()
        );
    }
    if !cleanup.kept.is_empty() {
        let kept: Vec<_> = cleanup.kept.iter().map(|path| path.to_string_lossy()).collect();
        notes += &format!("\nThese are not Trireme's, and stay: {}", kept.join(", "));
    }
    Ok((notes, aside))
}

fn keeps_store(leaving: &Leaving) -> bool {
    leaving.setup.host.is_master() && leaving.departure.keeps_store()
}

/// The files with which a master's store can run again.
fn files_of_store(host: &Host) -> impl Iterator<Item = PathBuf> {
    let kubelet = [host.paths.kubelet_yaml(), host.paths.kubelet_pki()];
    host.paths
        .credentials(host.is_node())
        .into_iter()
        .chain([HOST_JSON, CONFIG, FLAGS].map(PathBuf::from))
        .chain(kubelet.into_iter().filter(|_| host.is_node()))
}

fn set_aside(host: &Host, aside: &mut SetAside) -> Result<()> {
    files_of_store(host).try_for_each(|path| aside.copy(&path))?;
    aside.take_store(&host.paths.store)
}
