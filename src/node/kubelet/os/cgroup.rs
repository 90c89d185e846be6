//! The cgroups of pods, for cgroup v1 and v2. The container runtime manages the cgroups of containers.
//!
//! Invariants:
//! - A pod's cgroup has its limits before any process runs in it, and is removed with the pod.
//! - The parent cgroup of all pods excludes the reserved resources.
//! - With cgroup v2, a pod gets no swap. The files that an exited container has left in a tmpfs are charged to its pod.

pub(crate) mod freezer;
mod hugetlb;
pub(crate) mod names;
mod slice;
pub(crate) mod stats;

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use k8s_openapi::api::core::v1::PodSpec;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use crate::{
    metrics,
    podspec::resources::{self, CPU_PERIOD, Qos, cpu_quota, cpu_shares, cpu_weight},
};
pub use names::{Driver, Names};
use stats::CgroupStats;

const MOUNT_POINT: &str = "/sys/fs/cgroup";
const QOS_CLASSES: [Qos; 3] = [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort];

/// Limits of a cgroup; 0 means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Limits {
    shares: i64,
    quota: i64,
    memory: i64,
    pids: i64,
}

/// The cgroup hierarchies of this machine.
#[derive(Debug, Clone)]
pub struct Cgroups {
    names: Names,
    /// Their mount point.
    mount: PathBuf,
    unified: bool,
    /// The directories of the mounted v1 controllers.
    controllers: Vec<PathBuf>,
    /// Maximum number of processes of a pod; 0 for no limit.
    pod_pids: i64,
    /// Whether the CPU limits of pods are enforced.
    cpu_quota: bool,
}

impl Cgroups {
    /// Detects the cgroup version and the mounted controllers.
    #[must_use]
    pub fn detect(names: &Names) -> Self {
        Self::at(Path::new(MOUNT_POINT), names)
    }

    fn at(mount: &Path, names: &Names) -> Self {
        let unified = mount.join("cgroup.controllers").exists();
        let entries = fs::read_dir(mount).into_iter().flatten().flatten();
        let real = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
        let v1 = real.filter(|entry| entry.path().join("cgroup.procs").exists());
        let controllers = if unified { Vec::new() } else { v1.map(|entry| entry.path()).collect() };
        Self {
            names: names.clone(),
            mount: mount.to_owned(),
            unified,
            controllers,
            pod_pids: 0,
            cpu_quota: true,
        }
    }

    /// Applies `podPidsLimit` and `cpuCFSQuota` to the cgroups of pods.
    #[must_use]
    pub fn with_pod_limits(self, pod_pids: i64, cpu_quota: bool) -> Self {
        Self { pod_pids, cpu_quota, ..self }
    }

    fn limits(&self, spec: &PodSpec) -> Limits {
        Limits {
            shares: cpu_shares(resources::pod_request(spec, "cpu")),
            quota: resources::pod_limit(spec, "cpu").filter(|_| self.cpu_quota).map_or(0, cpu_quota),
            memory: resources::pod_limit(spec, "memory").map_or(0, |milli| milli / 1000),
            pids: self.pod_pids,
        }
    }

    /// Whether the machine uses cgroup v2.
    #[must_use]
    pub fn is_unified(&self) -> bool {
        self.unified
    }

    /// Whether the kernel accounts swap for this cgroup.
    pub(crate) fn limits_swap(&self, path: &str) -> bool {
        let files = ["memory.memsw.limit_in_bytes", "memory.swap.max"];
        self.directories(path).iter().any(|group| files.iter().any(|file| group.join(file).exists()))
    }

    /// Creates the pod's cgroup, or updates its limits.
    ///
    /// # Errors
    /// When the hierarchy is not writable, or systemd refuses the request.
    pub async fn create(&self, uid: &str, spec: &PodSpec) -> io::Result<()> {
        let path = self.names.pod(resources::qos(spec), uid);
        metrics::cgroup("create", self.write(&path, self.limits(spec))).await?;
        // A running pod would be killed for the pages that it has mapped without a limit.
        if self.processes(&path).unwrap_or(0) > 0 {
            return Ok(());
        }
        let sizes = super::huge_pages::pools().into_iter().map(|(size, _)| size);
        let limits: Vec<_> =
            sizes.map(|size| (size, resources::pod_request(spec, &size.resource()) / 1000)).collect();
        hugetlb::limit(&self.mount, self.unified, &path, &limits)
    }

    /// Creates the parent cgroup of all pods and limits it to these resources.
    ///
    /// # Errors
    /// When the hierarchy is not writable, or the pods already use more.
    pub(crate) async fn limit_all_pods(&self, all: &resources::List) -> io::Result<()> {
        let limits = Limits {
            shares: cpu_shares(resources::amount(Some(all), "cpu")),
            quota: 0,
            memory: resources::units(Some(all), "memory"),
            pids: resources::units(Some(all), "pid"),
        };
        self.write(&self.names.all(), limits).await
    }

    async fn write(&self, path: &str, limits: Limits) -> io::Result<()> {
        match self.names.driver {
            Driver::Systemd => slice::set(path, limits, self.unified).await.map_err(io::Error::other),
            Driver::Cgroupfs if self.unified => self.create_v2(path, limits),
            Driver::Cgroupfs => self.create_v1(path, limits),
        }
    }

    /// The kernel's statistics of a cgroup.
    pub(crate) fn stats(&self, path: &str) -> CgroupStats {
        stats::read(&self.directories(path))
    }

    /// Makes the kernel count the I/O of a cgroup, if it does not by default.
    pub(crate) fn enable_io_accounting(&self, path: &str) {
        stats::enable_io_accounting(&self.directories(path));
    }

    /// The memory of a cgroup without the page cache that the kernel can drop.
    pub(crate) fn needed_memory(&self, path: &str) -> Option<u64> {
        stats::usage(&self.directories(path)).map(|usage| usage.needed)
    }

    /// The memory usage of a container; the pod's QoS class need not be known.
    pub(crate) fn container_memory(&self, uid: &str, id: &str) -> Option<stats::Usage> {
        let groups = QOS_CLASSES.map(|qos| self.names.container(&self.names.pod(qos, uid), id));
        groups.iter().find_map(|group| stats::usage(&self.directories(group)))
    }

    /// Number of processes and threads in a cgroup and its children.
    pub(crate) fn processes(&self, path: &str) -> Option<u64> {
        let mut groups = self.directories(path).into_iter();
        groups.find_map(|group| fs::read_to_string(group.join("pids.current")).ok()?.trim().parse().ok())
    }

    /// The PID of any process in a cgroup.
    pub(crate) fn process(&self, path: &str) -> Option<i32> {
        self.pids(path).first().copied()
    }

    /// The PIDs of the processes in a cgroup, without those of its children.
    pub(crate) fn pids(&self, path: &str) -> Vec<i32> {
        let groups = self.directories(path);
        let mut lists = groups.iter().filter_map(|group| fs::read_to_string(group.join("cgroup.procs")).ok());
        lists.find(|list| !list.is_empty()).unwrap_or_default().lines().flat_map(str::parse).collect()
    }

    fn create_v1(&self, path: &str, limits: Limits) -> io::Result<()> {
        for controller in &self.controllers {
            let group = controller.join(path.trim_start_matches('/'));
            match controller.file_name().and_then(|name| name.to_str()) {
                Some("cpu" | "cpu,cpuacct") => {
                    fs::create_dir_all(&group)?;
                    fs::write(group.join("cpu.shares"), limits.shares.to_string())?;
                    let quota = if limits.quota > 0 { limits.quota } else { -1 };
                    fs::write(group.join("cpu.cfs_period_us"), CPU_PERIOD.to_string())?;
                    fs::write(group.join("cpu.cfs_quota_us"), quota.to_string())?;
                }
                Some("memory") => {
                    fs::create_dir_all(&group)?;
                    let limit = if limits.memory > 0 { limits.memory } else { -1 };
                    fs::write(group.join("memory.limit_in_bytes"), limit.to_string())?;
                }
                Some("pids") => {
                    fs::create_dir_all(&group)?;
                    limit_pids(&group, limits.pids)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn create_v2(&self, path: &str, limits: Limits) -> io::Result<()> {
        let mut group = self.mount.clone();
        for part in path.trim_matches('/').split('/') {
            // A controller is available in a cgroup only if every ancestor enables it.
            let control = group.join("cgroup.subtree_control");
            for controller in ["+cpu", "+memory", "+pids", "+io", "+cpuset"] {
                let _ = fs::write(&control, controller);
            }
            group.push(part);
            fs::create_dir_all(&group)?;
        }
        fs::write(group.join("cpu.weight"), cpu_weight(limits.shares).to_string())?;
        let quota = if limits.quota > 0 { limits.quota.to_string() } else { "max".into() };
        fs::write(group.join("cpu.max"), format!("{quota} {CPU_PERIOD}"))?;
        let memory = if limits.memory > 0 { limits.memory.to_string() } else { "max".into() };
        fs::write(group.join("memory.max"), memory)?;
        write_if_exists(&group.join("memory.swap.max"), 0)?;
        limit_pids(&group, limits.pids)
    }

    /// Sets the CPU shares of the QoS cgroups: the sum of its pods' requests for Burstable, the minimum for
    /// BestEffort.
    pub(crate) async fn set_qos_shares(&self, burstable_milli_cpu: i64) {
        for (class, milli_cpu) in [(Qos::Burstable, burstable_milli_cpu), (Qos::BestEffort, 0)] {
            let (path, shares) = (self.names.class(class), cpu_shares(milli_cpu));
            match self.names.driver {
                Driver::Systemd => {
                    if let Err(error) = slice::set_cpu_weight(&path, shares).await {
                        tracing::warn!(%error, path, "cannot set the weight of a slice");
                    }
                }
                Driver::Cgroupfs => self.set_cpu_shares(&path, shares),
            }
        }
    }

    fn set_cpu_shares(&self, path: &str, shares: i64) {
        for directory in self.directories(path) {
            let _ = if self.unified {
                fs::write(directory.join("cpu.weight"), cpu_weight(shares).to_string())
            } else {
                write_if_exists(&directory.join("cpu.shares"), shares)
            };
        }
    }

    fn directories(&self, path: &str) -> Vec<PathBuf> {
        let below = path.trim_start_matches('/');
        if self.unified {
            return vec![self.mount.join(below)];
        }
        self.controllers.iter().map(|controller| controller.join(below)).collect()
    }

    /// Kills all processes in a cgroup and its children, without the container runtime. Returns whether there were any.
    pub(crate) fn kill(&self, path: &str) -> bool {
        self.directories(path).iter().filter(|directory| kill_tree(directory)).count() > 0
    }

    /// Removes the pod's cgroup from every hierarchy, including empty child cgroups that the runtime left behind.
    ///
    /// # Errors
    /// When the cgroup still has processes. They are killed, so a retry can succeed.
    pub async fn remove(&self, uid: &str) -> io::Result<()> {
        metrics::cgroup("destroy", self.destroy(uid)).await
    }

    async fn destroy(&self, uid: &str) -> io::Result<()> {
        for qos in QOS_CLASSES {
            let path = self.names.pod(qos, uid);
            if self.names.driver == Driver::Systemd {
                slice::stop(&path).await.map_err(io::Error::other)?;
            }
            for directory in self.directories(&path) {
                remove_tree(&directory)?;
            }
        }
        Ok(())
    }
}

/// Only a limit needs the controller `pids`.
fn limit_pids(group: &Path, limit: i64) -> io::Result<()> {
    let file = group.join("pids.max");
    if limit > 0 { fs::write(file, limit.to_string()) } else { write_if_exists(&file, "max") }
}

fn write_if_exists(file: &Path, value: impl ToString) -> io::Result<()> {
    if file.exists() { fs::write(file, value.to_string()) } else { Ok(()) }
}

fn remove_tree(directory: &Path) -> io::Result<()> {
    let Ok(entries) = fs::read_dir(directory) else { return Ok(()) };
    for entry in entries.flatten().filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        remove_tree(&entry.path())?;
    }
    match fs::remove_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other.inspect_err(|_| _ = kill_all(directory)),
    }
}

fn kill_tree(directory: &Path) -> bool {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let children = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    let found = children.filter(|child| kill_tree(&child.path())).count() > 0;
    kill_all(directory) || found
}

/// Kills the processes of one cgroup, including those that the runtime has lost track of, such as a `runc init` whose
/// start timed out. Returns whether there were any.
fn kill_all(directory: &Path) -> bool {
    let pids = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    if !pids.is_empty() {
        // On cgroup v2, this also reaches processes that are being forked.
        let _ = write_if_exists(&directory.join("cgroup.kill"), 1);
    }
    // A process in another PID namespace is listed as 0, and signalling 0 would kill the kubelet's own process group.
    for pid in pids.lines().filter_map(|pid| pid.parse().ok()).filter(|pid| *pid > 0) {
        let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
    }
    !pids.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, Flags, node::machine};

    #[derive(clap::Parser)]
    struct Command {
        #[command(flatten)]
        flags: Flags,
    }

    #[test]
    fn leftover_processes_are_killed() {
        use std::os::unix::process::ExitStatusExt;
        let pod = tempfile::tempdir().unwrap();
        let mut left = std::process::Command::new("sleep").arg("30").spawn().unwrap();
        fs::create_dir(pod.path().join("container")).unwrap();
        fs::write(pod.path().join("container/cgroup.procs"), format!("0\n{}\n", left.id())).unwrap();
        assert!(remove_tree(pod.path()).is_err());
        assert_eq!(left.wait().unwrap().signal(), Some(Signal::SIGKILL as i32));
    }

    #[test]
    fn a_pod_is_killed_in_both_cgroup_versions() {
        use std::os::unix::process::ExitStatusExt;
        for (hierarchy, mark) in [("pids", "cgroup.procs"), ("", "cgroup.controllers")] {
            let mount = tempfile::tempdir().unwrap();
            let root = mount.path().join(hierarchy);
            fs::create_dir_all(root.join("kubepods/poda/container")).unwrap();
            fs::write(root.join(mark), "").unwrap();
            let cgroups = Cgroups::at(mount.path(), &Names::default());
            assert!(!cgroups.kill("/kubepods/poda"));
            let mut process = std::process::Command::new("sleep").arg("30").spawn().unwrap();
            fs::write(root.join("kubepods/poda/container/cgroup.procs"), process.id().to_string()).unwrap();
            assert!(!cgroups.kill("/kubepods/podb") && cgroups.kill("/kubepods/poda"));
            assert_eq!(process.wait().unwrap().signal(), Some(Signal::SIGKILL as i32));
        }
    }

    #[tokio::test]
    async fn a_pods_cgroup_follows_the_settings() {
        let spec = serde_json::json!({"containers": [{"name": "c", "resources": {"limits": {"cpu": "1"}}}]});
        let (spec, mount) = (serde_json::from_value(spec).unwrap(), tempfile::tempdir().unwrap());
        fs::write(mount.path().join("cgroup.controllers"), "").unwrap();
        for (pids, quota, expect) in [(7, false, ["7", "max 100000"]), (0, true, ["max", "100000 100000"])] {
            let cgroups = Cgroups::at(mount.path(), &Names::default()).with_pod_limits(pids, quota);
            cgroups.create("u", &spec).await.unwrap();
            let read =
                |file| fs::read_to_string(mount.path().join("kubepods/burstable/podu").join(file)).unwrap();
            assert_eq!(["pids.max", "cpu.max"].map(read), expect);
        }
    }

    #[tokio::test]
    async fn a_pod_gets_no_swap() {
        let mount = tempfile::tempdir().unwrap();
        let swap = mount.path().join("kubepods/besteffort/podu/memory.swap.max");
        fs::create_dir_all(swap.parent().unwrap()).unwrap();
        fs::write(&swap, "max").unwrap();
        fs::write(mount.path().join("cgroup.controllers"), "").unwrap();
        Cgroups::at(mount.path(), &Names::default()).create("u", &PodSpec::default()).await.unwrap();
        assert_eq!(fs::read_to_string(swap).unwrap(), "0");
    }

    #[tokio::test]
    async fn the_pods_cgroup_excludes_reserved_resources() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("config.yaml");
        let text = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n\
            kubeReserved: {cpu: 500m, memory: 1Gi}\nsystemReserved: {cpu: 500m, memory: 1Gi}\n\
            evictionHard: {memory.available: 1Gi}\n";
        fs::write(&file, text).unwrap();
        let file = format!("--config={}", file.display());
        let arguments = ["kubelet", "--kubeconfig=/nonexistent", "--hostname-override=n", file.as_str()];
        let config = Config::new(<Command as clap::Parser>::parse_from(arguments).flags).unwrap();
        let capacity = serde_json::from_value(serde_json::json!({"cpu": "4", "memory": "8Gi"})).unwrap();
        let all = machine::enforceable(&config, &capacity);
        // The 3 CPUs are set as a weight, never as a quota. The memory limit is 6 GiB: the eviction threshold
        // is not subtracted, because pods must be able to reach it.
        let v1 = [
            ("cpu/w1/kubepods/cpu.shares", "3072"),
            ("cpu/w1/kubepods/cpu.cfs_quota_us", "-1"),
            ("memory/w1/kubepods/memory.limit_in_bytes", "6442450944"),
        ];
        let v2 = [
            ("w1/kubepods/cpu.weight", "118"),
            ("w1/kubepods/cpu.max", "max 100000"),
            ("w1/kubepods/memory.max", "6442450944"),
        ];
        for (marks, expect) in
            [(&["cpu/cgroup.procs", "memory/cgroup.procs"][..], v1), (&["cgroup.controllers"][..], v2)]
        {
            let mount = tempfile::tempdir().unwrap();
            for mark in marks.iter().map(|mark| mount.path().join(mark)) {
                fs::create_dir_all(mark.parent().unwrap()).unwrap();
                fs::write(mark, "").unwrap();
            }
            let names = Names { driver: Driver::Cgroupfs, root: "/w1".into(), ..Names::default() };
            Cgroups::at(mount.path(), &names).limit_all_pods(&all).await.unwrap();
            for (file, value) in expect {
                assert_eq!(fs::read_to_string(mount.path().join(file)).unwrap(), value, "{file}");
            }
        }
    }
}
