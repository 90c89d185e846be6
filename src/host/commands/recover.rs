//! `trireme recover`: a cluster goes on with one master when the majority of them is lost for good.

use std::{
    net::{IpAddr, SocketAddr, TcpStream},
    process::{Child, Command, Stdio},
    time::Duration,
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::runtime::Handle;

use crate::{
    Error, Result, Steps,
    cluster::{
        api::{endpoint, wait},
        store_members::Group,
    },
    commands::{init, reset},
    config::{
        components::{COMPONENTS, Master, Role, host_of},
        setup::Setup,
    },
    machine::exec,
};

/// How long another master may take to show that it is there.
const ANSWER: Duration = Duration::from_secs(3);

/// The flags of `trireme recover`.
#[derive(clap::Args, Clone, Debug)]
pub struct RecoverFlags {
    /// Do not ask.
    #[arg(short, long)]
    pub force: bool,
}

/// Makes this master the only one, with what its store has.
pub(crate) fn recover(flags: &RecoverFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let mut setup = Setup::read()?;
    if setup.host.role == Role::Worker {
        return Err(Error::Refused(
            "a worker has nothing of the cluster's state: type this on a master".into(),
        ));
    }
    let (address, config) = (setup.host.address, setup.host.places.config.clone());
    steps.step("the majority is lost", |_| handle.block_on(lost(&setup)))?;
    let endpoint = endpoint(&config)?;
    let host = host_of(&endpoint).unwrap_or_default();
    if setup
        .cluster
        .masters
        .iter()
        .any(|master| master.address != address && master.address.to_string() == host)
    {
        // Everybody reaches the cluster at a master that is lost: this one takes its address over.
        setup.cluster.virtual_address = init::carried(&endpoint)?;
    }
    let what = "The cluster goes on with this master's data only: writes that have not reached it are lost. Type trireme \
                reset on every other master before it is on the network again.";
    if !flags.force && !reset::confirmed(what)? {
        return Err(Error::Refused("nothing was changed".into()));
    }
    steps.step("stop", |_| exec::run("systemctl", &["stop", setup.unit()]))?;
    let forced = steps.step("a store of one member", |say| {
        let mut store = Running::start(&setup)?;
        let hint = "the lines above say why";
        let alone = async || match Group::reach(&config.join("pki"), &[address]).await {
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        };
        handle.block_on(wait("an answer of the store", hint, say, alone))?;
        store.stop()
    });
    if forced.is_ok() {
        setup.cluster.masters = vec![Master { name: setup.host.name.clone(), address }];
    }
    steps.step("start", |_| setup.start())?;
    forced?;
    init::open(&setup, &endpoint, &[], steps, handle)
}

/// Refuses where the store has its majority, or where another master is there that could help to one.
async fn lost(setup: &Setup) -> Result<()> {
    let pki = setup.host.places.config.join("pki");
    let all: Vec<IpAddr> = setup.cluster.masters.iter().map(|master| master.address).collect();
    if Group::reach(&pki, &all).await.is_ok() {
        return Err(Error::Refused("the store has its majority: there is nothing to recover from".into()));
    }
    let others = setup.cluster.masters.iter().filter(|master| master.address != setup.host.address);
    let there =
        |master: &&Master| TcpStream::connect_timeout(&SocketAddr::new(master.address, 2380), ANSWER).is_ok();
    let names: Vec<&str> = others.filter(there).map(|master| master.name.as_str()).collect();
    match names.is_empty() {
        true => Ok(()),
        false => Err(Error::Refused(format!(
            "{} still runs: bring back as many masters as make a majority, or type trireme reset there first and go on \
             with this one alone",
            names.join(", ")
        ))),
    }
}

/// A store that is started by hand, once.
struct Running(Child);

impl Running {
    fn start(setup: &Setup) -> Result<Self> {
        let program = std::env::current_exe().map_err(Error::file("find", "this program"))?;
        let store =
            COMPONENTS.iter().find(|component| component.program == "store").expect("COMPONENTS has it");
        let words = (store.flags)(&setup.cluster, &setup.host);
        let mut command = Command::new(&program);
        command.args(["store", "-v=0"]).args(words).arg("--force-new-cluster").stdin(Stdio::null());
        let failed = |source| Error::Program { program: program.display().to_string(), source };
        command.spawn().map(Self).map_err(failed)
    }

    fn stop(&mut self) -> Result<()> {
        let id = Pid::from_raw(self.0.id().cast_signed());
        kill(id, Signal::SIGTERM).map_err(Error::api("stop the store"))?;
        self.0.wait().map(drop).map_err(Error::api("wait for the store's end"))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It has ended already, unless something failed.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
