//! A control plane on loopback for `tests/bench scale`: three store members, one API server, and on request the
//! scheduler and the controller manager, each in a process of its own.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use chaos::store::members::{Kind, Members, Ports};
use kube::Client;
use procfs::process::Process;
use tokio::process::{Child, Command};

use crate::request::{JSON, Result, WAIT_TIMEOUT, connect, download, get};

pub(crate) const API_SERVER: &str = "kube-apiserver";
pub(crate) const SCHEDULER: &str = "kube-scheduler";
pub(crate) const CONTROLLERS: &str = "kube-controller-manager";

/// A running control plane. Dropping it kills its processes; the folder stays.
pub(crate) struct ControlPlane {
    trireme: PathBuf,
    folder: PathBuf,
    port: u16,
    pub(crate) store: Members,
    running: BTreeMap<&'static str, Child>,
    /// A client of the administrator.
    pub(crate) client: Client,
}

impl ControlPlane {
    /// Starts the store and the API server in an empty `folder`.
    pub(crate) async fn start(trireme: &Path, folder: &Path) -> Result<Self> {
        let (port, at) = (Ports::free()?.client, folder.display());
        std::fs::create_dir_all(folder)?;
        let pki = format!(
            "admin pki --dir={at} --shared={at}/authorities --role=master --name=bench --address=127.0.0.1 \
             --endpoint=https://127.0.0.1:{port}"
        );
        sandbox::exec::run(&trireme.to_string_lossy(), &Vec::from_iter(pki.split(' ')))?;
        let kind = Kind::Ours(trireme.into());
        let store = Members::start(kind, folder, 3, &["--quota-backend-bytes=8589934592"]).await?;
        let client = connect(&folder.join("admin.conf")).await?;
        let mut plane = Self {
            trireme: trireme.into(),
            folder: folder.into(),
            port,
            store,
            running: BTreeMap::new(),
            client,
        };
        plane.start_api_server().await?;
        Ok(plane)
    }

    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.folder.join("admin.conf")
    }

    /// Starts the API server, and waits until it is ready.
    async fn start_api_server(&mut self) -> Result<()> {
        let (pki, servers) = (self.folder.join("pki"), self.store.client_urls().join(","));
        let (pki, port) = (pki.display(), self.port);
        let flags = format!(
            "--etcd-servers={servers} --secure-port={port} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 \
             --endpoint-reconciler-type=none --client-ca-file={pki}/ca.crt --tls-cert-file={pki}/apiserver.crt \
             --tls-private-key-file={pki}/apiserver.key --authorization-mode=Node,RBAC \
             --service-cluster-ip-range=10.96.0.0/12 --service-account-issuer=https://kubernetes.default.svc \
             --service-account-key-file={pki}/sa.pub --service-account-signing-key-file={pki}/sa.key"
        );
        self.spawn(API_SERVER, &flags)?;
        let client = self.client.clone();
        let is_ready = async || Ok(download(&client, get("/readyz", JSON)?).await.is_ok());
        self.wait("the API server", Duration::from_millis(10), is_ready).await
    }

    /// Starts the scheduler or the controller manager, with the kubeconfig of `user`.
    pub(crate) fn start_component(&mut self, name: &'static str, user: &str, flags: &str) -> Result<()> {
        let folder = self.folder.display();
        self.spawn(name, &format!("--kubeconfig={folder}/{user}.conf --secure-port=0 {flags}"))
    }

    fn spawn(&mut self, name: &'static str, flags: &str) -> Result<()> {
        let program = &self.trireme;
        let log = File::options().create(true).append(true).open(self.folder.join(format!("{name}.log")))?;
        let mut command = Command::new(program);
        command.arg(name).args(flags.split_whitespace()).stdout(log.try_clone()?).stderr(log);
        let child = command.kill_on_drop(true).spawn().map_err(|e| format!("{}: {e}", program.display()))?;
        self.running.insert(name, child);
        Ok(())
    }

    /// Polls until a condition holds. Fails if a component exits.
    pub(crate) async fn wait(
        &mut self,
        what: &str,
        pause: Duration,
        mut holds: impl AsyncFnMut() -> Result<bool>,
    ) -> Result<()> {
        let (begun, logs) = (Instant::now(), self.folder.display());
        while !holds().await? {
            for (name, child) in &mut self.running {
                if let Some(status) = child.try_wait()? {
                    return Err(format!("{name} exited with {status}; its log is in {logs}").into());
                }
            }
            if begun.elapsed() > WAIT_TIMEOUT {
                return Err(format!("timed out waiting for {what}; the logs are in {logs}").into());
            }
            tokio::time::sleep(pause).await;
        }
        Ok(())
    }

    /// The running processes, each with the name of its component.
    fn processes(&self) -> Result<Vec<(&'static str, Process)>> {
        let members = (0..self.store.count()).map(|number| ("store", self.store.pid(number)));
        let all = members.chain(self.running.iter().map(|(name, child)| (*name, child.id())));
        all.filter_map(|(name, pid)| Some((name, pid?.cast_signed())))
            .map(|(name, pid)| Ok((name, Process::new(pid)?)))
            .collect()
    }

    /// The CPU time of all processes so far, in seconds.
    pub(crate) fn cpu_seconds(&self) -> Result<f64> {
        self.processes()?.iter().map(|(_, process)| Ok(chaos::cpu_seconds(process)?)).sum()
    }

    /// The proportional set size (PSS) of each component, in MB.
    pub(crate) fn megabytes(&self) -> Result<BTreeMap<&'static str, f64>> {
        let mut sums = BTreeMap::new();
        for (name, process) in self.processes()? {
            *sums.entry(name).or_default() += chaos::megabytes(&process, "Pss")?;
        }
        Ok(sums)
    }
}
