//! Three masters in a sandbox: Trireme's as hosts run them, or Kubernetes' as kubeadm lays them out. Both have TLS on
//! every connection and the relay in front of their API servers.

use std::path::PathBuf;

use kube::Client;
use procfs::process::Process;
use sandbox::{CONTROL_PLANE, Host, Options, Role, Sandbox, Spec, Steps, Upstream, component, process};

use crate::request::{Result, connect};

/// The name of the sandbox, for `deploy/down --name`.
pub(crate) const NAME: &str = "bench";
pub(crate) const MASTERS: u8 = 3;
const NODE: [&str; 2] = ["kubelet", "proxy"];

/// The programs of a cluster.
#[derive(Clone)]
pub(crate) struct Programs {
    pub(crate) trireme: PathBuf,
    /// The binary of the load balancer, which is the same for all.
    pub(crate) relay: PathBuf,
    /// The folder with etcd and Kubernetes' programs, which replace Trireme's components.
    pub(crate) upstream: Option<PathBuf>,
}

impl Programs {
    /// Without `has_nodes`, the benchmark creates Nodes as objects, which get no pod CIDRs and send no heartbeats.
    fn spec(&self, has_nodes: bool) -> Result<Spec> {
        let mut flags = Vec::new();
        if !has_nodes {
            flags.push(("controller-manager", "--allocate-node-cidrs=false"));
            flags.push(("controller-manager", "--node-monitor-grace-period=1h"));
        }
        // By default, Kubernetes limits these clients to between 20 and 50 requests per second.
        for name in ["scheduler", "controller-manager"].into_iter().filter(|_| self.upstream.is_some()) {
            flags.extend([(name, "--kube-api-qps=10000"), (name, "--kube-api-burst=10000")]);
        }
        let names = components(has_nodes);
        Ok(Spec {
            one_process: self.upstream.is_none(),
            master_nodes: has_nodes,
            host_settings: true,
            relay: Some(self.relay.canonicalize()?),
            upstream: self.upstream.as_deref().map(|folder| Upstream::find(folder, &names)).transpose()?,
            flags: flags.into_iter().map(|(name, flag)| (name.into(), flag.into())).collect(),
            ..Spec::new(
                MASTERS,
                0,
                support::port::free().ok_or("no port is free")?,
                self.trireme.canonicalize()?,
            )
        })
    }
}

fn components(has_nodes: bool) -> Vec<&'static str> {
    CONTROL_PLANE.into_iter().chain(NODE.into_iter().filter(|_| has_nodes)).collect()
}

/// A running cluster. It stays until [`remove`] is called.
pub(crate) struct Cluster {
    pub(crate) sandbox: Sandbox,
    /// A client of the administrator.
    pub(crate) client: Client,
}

/// Removes the cluster, if there is one.
pub(crate) fn remove() -> Result<()> {
    Ok(Sandbox::down(&std::env::current_dir()?, NAME)?)
}

impl Cluster {
    /// Starts the cluster, of which there must be none yet. With `has_nodes`, the masters run pods.
    pub(crate) async fn start(programs: &Programs, has_nodes: bool) -> Result<Self> {
        let (root, options) =
            (std::env::current_dir()?, Options { spec: programs.spec(has_nodes)?, demo: false });
        let up = move || Sandbox::up(&root, NAME, &options, &Steps::quiet());
        let sandbox = tokio::task::spawn_blocking(up).await??;
        Ok(Self { client: connect(&sandbox.kubeconfig()).await?, sandbox })
    }

    pub(crate) fn masters(&self) -> Vec<Host> {
        self.sandbox.hosts().into_iter().filter(|host| host.role == Role::Master).collect()
    }

    /// The processes of the components. The relay, containerd and the pods are the same for both, and do not count.
    fn processes(&self) -> Result<Vec<Process>> {
        let mut found = Vec::new();
        for host in self.masters() {
            for component in component::processes(&host, &components(host.node)) {
                let pid = process::state(&host, component).pid();
                let pid = pid.ok_or_else(|| format!("{} on {} has exited", component.name, host.name))?;
                found.push(Process::new(pid)?);
            }
        }
        Ok(found)
    }

    /// The sum of a figure over the components' processes. Fails if one has exited.
    pub(crate) fn sum(&self, figure: impl Fn(&Process) -> procfs::ProcResult<f64>) -> Result<f64> {
        self.processes()?.iter().map(|process| Ok(figure(process)?)).sum()
    }

    pub(crate) fn cpu_seconds(&self) -> Result<f64> {
        self.sum(chaos::cpu_seconds)
    }

    /// The proportional set size (PSS), in MB.
    pub(crate) fn megabytes(&self) -> Result<f64> {
        self.sum(|process| chaos::megabytes(process, "Pss"))
    }
}
