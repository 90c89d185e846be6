//! `up`: creates a sandbox, or completes a partial one, and waits until the cluster is ready.
//!
//! All components start at once and wait for their own dependencies. Images are imported while the control plane
//! starts.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sys::statvfs::statvfs;

use super::layout::Layout;
use super::{
    Sandbox, api, balancer, chaos_config, component, containerd, gateway, mounts, network, on_each, power,
    process, read_spec, upstream,
};
use crate::{Error, Host, Result, Role, Spec, State, Steps, Upstream, exec, images};

/// The timeout for each part of the cluster to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(90);

/// The free disk space that a cluster needs, in MB: for images, for the store's databases, and to keep kubelets from
/// reporting `DiskPressure`.
const MIN_FREE_MB: u64 = 3072;

/// The Service in `deploy/demo.yaml`.
pub const DEMO_SERVICE: &str = "default/web";

/// The options of `up`.
#[derive(Clone, Debug)]
pub struct Options {
    /// The hosts, port and binary of the sandbox.
    pub spec: Spec,
    /// Whether to deploy the demo app.
    pub demo: bool,
}

impl Sandbox {
    /// Creates or completes the sandbox `name` and starts all components, without waiting for readiness.
    pub fn create(root: &Path, name: &str, spec: &Spec, steps: &Steps) -> Result<Self> {
        let layout = steps.step("checks", |_| preflight(root, name, spec))?;
        if let Some(existing) = read_spec(root, name)? {
            gateway::stop_outdated(&Layout::new(root, name, existing)?, spec.gateway.is_some())?;
        }
        let sandbox = Self { root: root.into(), layout };
        steps.step("certificates, keys and configuration", |_| sandbox.write_files())?;
        steps.step("hosts (network namespaces)", |_| sandbox.create_hosts())?;
        steps.step("start", |_| sandbox.start_all())?;
        Ok(sandbox)
    }

    /// Creates or completes the sandbox `name`, and waits until the cluster is ready.
    pub fn up(root: &Path, name: &str, options: &Options, steps: &Steps) -> Result<Self> {
        let sandbox = Self::create(root, name, &options.spec, steps)?;
        std::thread::scope(|scope| {
            let imports = scope.spawn(|| sandbox.import_all());
            let ready = sandbox.wait_ready(steps);
            let imported = imports.join().expect("a panic of the import is passed on");
            steps.step("images in every node", |_| imported)?;
            ready
        })?;
        if sandbox.layout.nodes().is_empty() {
            return Ok(sandbox);
        }
        sandbox.wait_deployment(steps, "kube-system", "kube-dns", "cluster DNS")?;
        if options.demo {
            sandbox.deploy_demo(steps)?;
        }
        if options.spec.gateway.is_some() {
            steps.step("ports on 127.0.0.1", |_| sandbox.wait_gateway(options.demo))?;
        }
        Ok(sandbox)
    }

    fn write_files(&self) -> Result<()> {
        let folder = &self.layout.folder;
        fs::create_dir_all(folder).map_err(Error::file("make", folder))?;
        crate::owner::claim(&self.layout)?;
        let spec = serde_json::to_string_pretty(&self.layout.spec).expect("a Spec is plain data");
        let file = folder.join("sandbox.json");
        fs::write(&file, spec).map_err(Error::file("write", file))?;
        self.link_programs()?;
        // Sequential, because the first master creates the CAs that all hosts share.
        for host in self.hosts() {
            fs::create_dir_all(&host.folder).map_err(Error::file("make", &host.folder))?;
            self.write_host(&host)?;
        }
        if let Some(program) = &self.spec().gateway {
            link(program, &self.layout.programs(), component::GATEWAY.program)?;
            gateway::config::configure(&self.layout)?;
        }
        if self.spec().chaos.is_some() {
            chaos_config::prepare(&self.layout)?;
        }
        self.admin(&[
            "kubeconfig",
            "--out",
            &text(&self.kubeconfig()),
            "--endpoint",
            &self.external_endpoint(),
        ])
    }

    fn link_programs(&self) -> Result<()> {
        for name in component::programs() {
            link(&self.spec().binary, &self.layout.programs(), name)?;
        }
        let relay = self.spec().relay.as_ref().unwrap_or(&self.spec().binary);
        link(relay, &self.layout.programs(), component::RELAY.program)?;
        for (name, path) in self.spec().upstream.iter().flat_map(Upstream::programs) {
            link(&path, &self.layout.upstream_programs(), component::program(name).unwrap_or(name))?;
        }
        Ok(())
    }

    /// The API endpoint for clients outside the sandbox.
    fn external_endpoint(&self) -> String {
        format!("https://127.0.0.1:{}", self.layout.spec.port)
    }

    fn write_host(&self, host: &Host) -> Result<()> {
        if host.role == Role::Balancer {
            return write(host, balancer::CONFIG, &balancer::config(&self.layout).text());
        }
        if host.role == Role::Master {
            self.write_credentials(host, "master")?;
        }
        if host.node {
            // A master's kubelet bootstraps with the token, as a worker's does.
            self.write_credentials(host, "worker")?;
            self.write_node(host)?;
        }
        if host.folder.join("boot-id").exists() { Ok(()) } else { power::write_boot_id(host) }
    }

    fn write_credentials(&self, host: &Host, role: &str) -> Result<()> {
        let (address, balancer) = (host.address.to_string(), self.layout.balancer().address.to_string());
        let (folder, endpoint) = (text(&host.folder), self.layout.endpoint());
        let identity = ["pki", "--dir", &folder, "--role", role, "--name", &host.name];
        let addresses = ["--address", &address, "--endpoint", &endpoint, "--san", &balancer];
        self.admin(&[&identity[..], &addresses].concat())
    }

    /// The folders and configuration of containerd and the kubelet.
    fn write_node(&self, host: &Host) -> Result<()> {
        // containerd would create its folder with mode 0700, which pods in user namespaces cannot traverse.
        for folder in ["containerd", "kubelet", "cni/net.d", "cni/data", "manifests", "pods-log"] {
            let path = host.folder.join(folder);
            fs::create_dir_all(&path).map_err(Error::file("make", path))?;
        }
        mounts::make_shared()?;
        write(host, "containerd.toml", &containerd::config(&self.layout, host))?;
        let resolvers = host.folder.join("resolv.conf");
        let config =
            host_config::kubelet::kubelet_config(&self.layout.cluster(), &host.to_config(), &resolvers);
        write(host, "kubelet/config.yaml", &config)?;
        write(host, "resolv.conf", "# This host knows no names beside the cluster's.\n")
    }

    /// `trireme admin …` with the sandbox's shared folder.
    fn admin(&self, words: &[&str]) -> Result<()> {
        let shared = text(&self.layout.shared());
        let mut all = vec!["admin", words[0], "--shared", &shared];
        all.extend(&words[1..]);
        exec::run(&text(&self.layout.spec.binary), &all)?;
        Ok(())
    }

    fn create_hosts(&self) -> Result<()> {
        network::ensure_switch(&self.layout)?;
        on_each(&self.hosts(), |host| network::ensure_host(&self.layout, host))?;
        network::heal(&self.layout)
    }

    fn start_all(&self) -> Result<()> {
        on_each(&self.hosts(), |host| {
            if power::is_off(host) {
                return power::poweron(&self.layout, host);
            }
            for component in component::of(host) {
                if matches!(process::state(host, component), State::Paused(_)) {
                    process::signal(host, component, nix::sys::signal::Signal::SIGCONT)?;
                }
                if process::is_outdated(&self.layout, host, component) {
                    process::kill_if_running(host, component)?;
                }
                process::start(&self.layout, host, component)?;
            }
            Ok(())
        })
    }

    fn import_all(&self) -> Result<()> {
        let nodes = self.layout.nodes();
        on_each(&nodes, |node| {
            api::wait("containerd's first answer", READY_TIMEOUT, || {
                let missing = format!("see {}", node.path("containerd.log"));
                Ok(containerd::ready(node).then_some(()).ok_or(missing))
            })
        })?;
        images::ensure(&self.root.join(".sandbox/images"), &self.layout.spec.binary, true, |archive| {
            on_each(&nodes, |node| import_once(node, archive))
        })
    }

    fn wait_ready(&self, steps: &Steps) -> Result<()> {
        let cluster = self.cluster()?;
        steps.step("API behind the balancer", |progress| {
            api::wait_with_progress(
                "an API server's /readyz",
                READY_TIMEOUT,
                |text| progress.waiting(text),
                || {
                    Ok(cluster
                        .ready()
                        .unwrap_or(false)
                        .then_some(())
                        .ok_or_else(|| self.log_hint("apiserver")))
                },
            )
        })?;
        steps.step("bootstrap token, cluster DNS and their roles", |_| self.apply_addons())?;
        let wanted = self.layout.nodes().len();
        steps.step(&format!("{wanted} nodes Ready"), |progress| {
            api::wait_with_progress(
                "all nodes Ready",
                READY_TIMEOUT,
                |text| progress.waiting(text),
                || {
                    self.configure_cni()?;
                    let ready = cluster.ready_nodes()?;
                    let missing = format!("{} of {wanted} are; {}", ready.len(), self.log_hint("kubelet"));
                    Ok(if ready.len() >= wanted { Ok(()) } else { Err(missing) })
                },
            )
        })?;
        if self.replaces("controller-manager") {
            steps.step("serving certificates of the kubelets", |_| self.approve_serving_certificates())?;
        }
        self.label_masters()
    }

    fn replaces(&self, component: &str) -> bool {
        self.hosts().iter().any(|host| host.replaces(component))
    }

    /// Gives each of upstream's kubelets a CNI configuration, once its Node has a pod CIDR.
    fn configure_cni(&self) -> Result<()> {
        for node in self.layout.nodes().iter().filter(|node| node.replaces("kubelet")) {
            let cidr = self.kubectl(&["get", "node", &node.name, "--output=jsonpath={.spec.podCIDR}"])?;
            if !cidr.is_empty() {
                write(node, "cni/net.d/10-sandbox.conflist", &upstream::cni_config(node, cidr.trim()))?;
            }
        }
        Ok(())
    }

    /// Approves the kubelets' requests for serving certificates, which upstream's controller manager does not do.
    fn approve_serving_certificates(&self) -> Result<()> {
        api::wait("the kubelets' serving certificates", READY_TIMEOUT, || {
            let signer = "--field-selector=spec.signerName=kubernetes.io/kubelet-serving";
            for request in self.kubectl(&["get", "csr", signer, "--output=name"])?.lines() {
                self.kubectl(&["certificate", "approve", request])?;
            }
            for node in self.layout.nodes() {
                self.kubectl(&["get", "--raw", &format!("/api/v1/nodes/{}/proxy/healthz", node.name)])?;
            }
            Ok(Ok(()))
        })
    }

    /// Sets the control-plane role label, which a kubelet may not set on its own Node.
    fn label_masters(&self) -> Result<()> {
        let label = "node-role.kubernetes.io/control-plane=";
        on_each(&self.layout.with_role(Role::Master), |master| {
            if master.node {
                self.kubectl(&["label", "node", &master.name, label, "--overwrite"]).map(drop)
            } else {
                Ok(())
            }
        })
    }

    fn apply_addons(&self) -> Result<()> {
        let shared = text(&self.layout.shared());
        let token = exec::run(&text(&self.layout.spec.binary), &["admin", "token", "--shared", &shared])?;
        self.kubectl_with_input(&["apply", "-f", "-"], &token)?;
        // Real masters publish this themselves. Monitoring finds the masters through it.
        let masters = self.layout.with_role(Role::Master);
        let masters: Vec<_> = masters.iter().map(|one| format!("{}={}", one.name, one.address)).collect();
        let info = serde_json::json!({"apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"name": "cluster-info", "namespace": "kube-public"},
            "data": {"masterAddresses": masters.join(",")}});
        self.kubectl_with_input(&["apply", "-f", "-"], &info.to_string())?;
        if self.replaces("apiserver") {
            self.kubectl_with_input(&["apply", "-f", "-"], upstream::KUBELET_ACCESS)?;
        }
        let addon = |name: &str| text(&self.root.join("deploy/addons").join(name));
        // Create the StorageClass only in a new cluster, so that a user's later change or deletion is preserved.
        // Local volumes need our controller manager and our kubelet.
        let has_provisioner = !self.replaces("controller-manager") && !self.replaces("kubelet");
        if has_provisioner && self.kubectl(&["get", "clusterrole", "kubeadm:get-nodes"]).is_err() {
            self.kubectl(&["apply", "-f", &addon("storage.yaml")])?;
        }
        self.kubectl(&["apply", "-f", &addon("bootstrap.yaml"), "-f", &addon("dns.yaml")]).map(drop)
    }

    fn deploy_demo(&self, steps: &Steps) -> Result<()> {
        let file = text(&self.root.join("deploy/demo.yaml"));
        steps.step("demo applied", |_| self.kubectl(&["apply", "-f", &file]).map(drop))?;
        self.wait_deployment(steps, "default", "web", "demo app")
    }

    /// Waits until the gateway has read the Services, with the demo's if there is one.
    fn wait_gateway(&self, demo: bool) -> Result<()> {
        api::wait("the gateway's start", READY_TIMEOUT, || {
            let has_demo =
                |ports: Vec<gateway::Published>| ports.iter().any(|port| port.service == DEMO_SERVICE);
            let done = self.published().is_some_and(|ports| !demo || has_demo(ports));
            Ok(done.then_some(()).ok_or_else(|| self.log_hint(component::GATEWAY.name)))
        })
    }

    fn wait_deployment(&self, steps: &Steps, namespace: &str, name: &str, title: &str) -> Result<()> {
        let cluster = self.cluster()?;
        steps.step(&format!("{title} available"), |progress| {
            api::wait_with_progress(
                &format!("deployment {namespace}/{name} available"),
                READY_TIMEOUT,
                |text| progress.waiting(text),
                || {
                    let (done, text) = cluster.deployment(namespace, name)?;
                    Ok(if done { Ok(()) } else { Err(text) })
                },
            )
        })
    }

    /// Runs kubectl against this sandbox and returns its standard output.
    pub fn kubectl(&self, words: &[&str]) -> Result<String> {
        self.kubectl_with_input(words, "")
    }

    /// Runs kubectl with `input` on its standard input.
    pub fn kubectl_with_input(&self, words: &[&str], input: &str) -> Result<String> {
        let kubeconfig = text(&self.kubeconfig());
        let mut all = vec!["--kubeconfig", &kubeconfig];
        all.extend(words);
        Ok(exec::run_with_input("kubectl", &all, input)?)
    }

    /// A hint that names the component's logs, for timeout messages.
    fn log_hint(&self, name: &str) -> String {
        let processes =
            self.hosts().iter().flat_map(|host| component::processes(host, &[name])).collect::<Vec<_>>();
        let process = processes.last().map_or(name, |process| process.name);
        format!("logs: {}/*/{process}.log", self.layout.folder.display())
    }
}

fn preflight(root: &Path, name: &str, spec: &Spec) -> Result<Layout> {
    let layout = Layout::new(root, name, spec.clone())?;
    crate::owner::check(&layout)?;
    if spec.network.wireguard && spec.workers > 0 {
        return Err(Error::WireGuardWithWorkers);
    }
    if spec.gateway.is_some() {
        gateway::Proxies::from_environment()?;
    }
    if let Some(existing) = read_spec(root, name)?
        && existing.describe() != spec.describe()
    {
        return Err(Error::SpecMismatch {
            name: name.into(),
            existing: existing.describe(),
            requested: spec.describe(),
        });
    }
    let balancer = layout.balancer();
    let running = process::state(&balancer, &component::RELAY) != State::Dead;
    if !running && TcpListener::bind(("127.0.0.1", spec.port)).is_err() {
        return Err(Error::PortTaken { port: spec.port });
    }
    let free = free_mb(root)?;
    if !running && free < MIN_FREE_MB {
        return Err(Error::DiskFull { folder: text(root), free, required: MIN_FREE_MB });
    }
    Ok(layout)
}

/// The free space on a folder's file system, in MB.
fn free_mb(folder: &Path) -> Result<u64> {
    let found = statvfs(folder).map_err(|error| Error::file("look at", folder)(error.into()))?;
    Ok((found.blocks_available() * found.fragment_size()) >> 20)
}

/// Imports an archive, unless it is unchanged since its last import.
fn import_once(node: &Host, archive: &Path) -> Result<()> {
    let marker = marker(node, archive);
    let changed = |p: &Path| fs::metadata(p).and_then(|m| m.modified());
    if changed(&marker).ok().zip(changed(archive).ok()).is_some_and(|(marked, made)| marked > made) {
        return Ok(());
    }
    containerd::import(node, archive)?;
    fs::write(&marker, "").map_err(Error::file("write", marker))
}

fn marker(node: &Host, archive: &Path) -> PathBuf {
    let name = archive.file_stem().unwrap_or_default().to_string_lossy();
    node.folder.join(format!("containerd/{name}.imported"))
}

/// Writes a file unless it has the same text.
fn write(host: &Host, file: &str, contents: &str) -> Result<()> {
    let path = host.folder.join(file);
    if fs::read_to_string(&path).is_ok_and(|existing| existing == contents) {
        return Ok(());
    }
    fs::write(&path, contents).map_err(Error::file("write", path))
}

fn link(target: &Path, folder: &Path, name: &str) -> Result<()> {
    fs::create_dir_all(folder).map_err(Error::file("make", folder))?;
    let path = folder.join(name);
    power::remove(&path)?;
    std::os::unix::fs::symlink(target, &path).map_err(Error::file("make", path))
}

fn text(path: &Path) -> String {
    path.display().to_string()
}
