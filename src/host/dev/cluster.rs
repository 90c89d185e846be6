//! The life of a cluster: start the masters, the relay and the nodes, serve the user's requests, and remove everything.
//!
//! Invariant: the masters have exited before their folder is removed.

use std::future::pending;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::ExitCode;
use std::sync::Arc;

use futures::future::{join_all, select_all};
use relay::{Backend, Health, Relay, Server};
use tokio::net::{TcpListener, UnixListener};
use tokio::process::Child;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::control::{self, Change, Request};
use crate::folder::{Folder, OwnFolder};
use crate::layout::{Layout, Place};
use crate::master::Master;
use crate::objects::Objects;
use crate::signals::{self, Received};
use crate::view::{Row, State, View, say};
use crate::{Error, Flags, START_TIMEOUT, child, node};

/// The steps of a cluster's start.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Starting,
    /// The API answers.
    Serving,
    /// All masters, leaders and nodes have been ready.
    Started,
}

struct Cluster<'a> {
    flags: &'a Flags,
    folder: &'a Folder,
    layout: Layout,
    masters: Vec<Master>,
    relay: Arc<Relay>,
    objects: Objects,
    begun: Instant,
    phase: Phase,
    /// The view whose changes have been printed.
    printed: View,
    /// The user's command.
    command: Option<Child>,
    /// The user's own limit, which that command gets back.
    max_open_files: Option<u64>,
}

/// Runs a cluster until a signal arrives or the user's command ends.
pub(crate) fn run(flags: &Flags, verbosity: Option<u8>) -> Result<ExitCode, Error> {
    let begun = Instant::now();
    let signals = signals::receive()?;
    // The relay has about 200 open files for each starting master, and a shell's limit is 1,024.
    let max_open_files = platform::files::limit_open_files(None);
    let OwnFolder(folder) = &OwnFolder::create(&crate::folder::usable_parent(flags.masters)?)?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    runtime.map_err(Error::system("start threads"))?.block_on(async {
        let control = control::listen(folder)?;
        let (listener, endpoint) = listen(flags.port).await?;
        let layout = Layout::create(&folder.path, endpoint, flags.masters)?;
        let backends = layout
            .places
            .iter()
            .map(|place| Backend { name: place.name.clone(), address: place.api.address });
        let relay = Relay::new(backends.collect());
        let tls = serve::crypto::client().with_root_certificates(serve::pem::roots(&layout.authority())?);
        let mut tasks = JoinSet::new();
        tasks.spawn(relay.clone().serve(
            vec![listener.into()],
            tls.with_no_client_auth(),
            CancellationToken::new(),
        ));
        let client = client::connect(&folder.kubeconfig(), "trireme-dev").await?;
        let mut cluster = Cluster {
            flags,
            folder,
            masters: layout.places.iter().map(|place| master(&layout, place, verbosity)).collect(),
            layout,
            relay: relay.clone(),
            objects: Objects::watch(&client.kube()),
            begun,
            phase: Phase::Starting,
            printed: View::default(),
            command: None,
            max_open_files,
        };
        let ended = tokio::select! {
            ended = Box::pin(cluster.supervise(&control, signals)) => ended,
            ended = run_nodes(&client, flags.nodes) => ended,
        };
        child::terminate_marked(&folder.path);
        join_all(cluster.masters.iter_mut().map(Master::kill)).await;
        ended
    })
}

async fn listen(port: u16) -> Result<(TcpListener, SocketAddr), Error> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let failed = |source| Error::Endpoint { address, source };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    Ok((listener, bound))
}

fn master(layout: &Layout, place: &Place, verbosity: Option<u8>) -> Master {
    let arguments = verbosity.map(|level| format!("-v={level}")).into_iter().chain(layout.arguments(place));
    Master::new(place.name.clone(), arguments.collect(), layout.log(place))
}

/// Returns only on an error.
async fn run_nodes(client: &client::Client, count: u8) -> Result<ExitCode, Error> {
    let shared = node::limited(client.separate()?.kube());
    let run =
        |number: u8| node::run_numbered(&shared, format!("sim{number}"), number.into(), node::SHORT_LEASE);
    join_all((1..=count).map(run)).await;
    pending().await
}

/// Waits until the user's command has ended.
async fn ended(command: &mut Option<Child>) -> Result<ExitCode, Error> {
    let Some(command) = command else { return pending().await };
    command.wait().await.map(child::exit_code).map_err(Error::system("wait for the command"))
}

impl Cluster<'_> {
    async fn supervise(
        &mut self,
        control: &UnixListener,
        mut signals: UnboundedReceiver<Received>,
    ) -> Result<ExitCode, Error> {
        self.masters.iter_mut().try_for_each(Master::start)?;
        let mut servers = self.relay.subscribe();
        loop {
            let exits = select_all(self.masters.iter_mut().map(|master| Box::pin(master.exit())));
            let exit = async {
                let (how, index, _) = exits.await;
                (how, index)
            };
            tokio::select! {
                Some(received) = signals.recv() => match &self.command {
                    Some(command) if received.is_ctrl_c && child::shares_process_group(command) => {}
                    Some(command) => child::signal(command, received.signal),
                    None if self.flags.command.is_empty() => return Ok(ExitCode::SUCCESS),
                    None => return Ok(child::killed_by(received.signal as i32)),
                },
                ended = ended(&mut self.command) => return ended,
                (how, index) = exit => self.handle_exit(index, how)?,
                // A request during the start waits in the socket's queue.
                Ok((stream, _)) = control.accept(), if self.phase == Phase::Started => {
                    let handle = async |request| self.handle(request).await.map_err(|error| serve::error::chain(&error));
                    control::answer(stream, handle).await;
                }
                _ = servers.changed() => {}
                () = self.objects.changed.notified() => {}
                () = sleep_until(self.begun + START_TIMEOUT), if self.phase != Phase::Started => {
                    let why = format!("it is not ready after {} s\n{}", START_TIMEOUT.as_secs(), self.view().table());
                    let logs = Vec::from_iter(self.masters.iter().map(Master::last_lines)).join("\n");
                    return Err(Error::Start { why, logs });
                }
            }
            self.advance()?;
        }
    }

    /// Updates the masters' states, and finds the leaders.
    fn view(&mut self) -> View {
        let servers = self.relay.subscribe().borrow().clone();
        let row = |(master, server): (&mut Master, &Server)| {
            master.observe(matches!(server.health, Health::Ready | Health::Late));
            Row { name: master.name.clone(), state: master.state, pid: master.pid() }
        };
        let masters = Vec::from_iter(self.masters.iter_mut().zip(&servers).map(row));
        // A resumed master may still take itself for the store's leader.
        let only = |leads: &dyn Fn(usize) -> bool| {
            let ready = (0..masters.len()).filter(|index| masters[*index].state == State::Ready);
            match Vec::from_iter(ready.filter(|index| leads(*index)))[..] {
                [index] => Some(masters[index].name.clone()),
                _ => None,
            }
        };
        let holder = |lease| only(&|index| self.objects.holder(lease) == Some(self.layout.places[index].ip));
        let store = only(&|index| servers[index].leads_store());
        let leaders = [store, holder("kube-scheduler"), holder("kube-controller-manager")];
        View { masters, leaders }
    }

    /// Takes the next step of the start if it is due, and prints what has changed.
    fn advance(&mut self) -> Result<(), Error> {
        let view = self.view();
        let is_ready = |row: &Row| row.state == State::Ready;
        let has_command = !self.flags.command.is_empty();
        if self.phase == Phase::Starting && view.masters.iter().any(is_ready) {
            self.phase = Phase::Serving;
            self.log(&format!("the API answers at {}", self.layout.endpoint));
            if !has_command {
                pki::print(&format!("{}\n", self.folder.export()))?;
            }
        }
        let is_complete = view.masters.iter().all(is_ready) && view.leaders.iter().all(Option::is_some);
        if self.phase == Phase::Serving && is_complete && self.objects.can_run_pods(self.flags.nodes.into()) {
            self.phase = Phase::Started;
            let Flags { masters, nodes, .. } = self.flags;
            self.log(&format!("ready: {}, {}", count(*masters, "master"), count(*nodes, "simulated node")));
            if has_command {
                self.printed = view;
                return self.start_command();
            }
        }
        if self.phase == Phase::Started {
            let lines = self.printed.update(view);
            lines.iter().for_each(|line| self.log(line));
        }
        Ok(())
    }

    fn log(&self, line: &str) {
        let source = if self.flags.command.is_empty() { "" } else { "trireme dev: " };
        say(&format!("{source}{:6.2} s  {line}", self.begun.elapsed().as_secs_f64()));
    }

    fn start_command(&mut self) -> Result<(), Error> {
        let mut command = child::own(&["dev", "exec"]);
        command.args(self.max_open_files.map(|count| format!("--max-open-files={count}")));
        command.arg("--").args(&self.flags.command).env("KUBECONFIG", self.folder.kubeconfig());
        command.env(child::MARK, &self.folder.path);
        self.command = Some(command.spawn().map_err(Error::system("start the command"))?);
        Ok(())
    }

    fn handle_exit(&mut self, index: usize, how: String) -> Result<(), Error> {
        self.relay.mark_down(index);
        let master = &mut self.masters[index];
        let is_restart = std::mem::replace(&mut master.state, State::Exited) == State::Restarting;
        let logs = master.last_lines();
        if is_restart {
            master.start().unwrap_or_else(|error| say(&serve::error::chain(&error)));
        } else if self.phase == Phase::Started {
            self.log(&format!("{how}. The end of its log:\n{logs}"));
        } else {
            return Err(Error::Start { why: how, logs });
        }
        Ok(())
    }

    async fn handle(&mut self, request: Request) -> Result<String, Error> {
        let Request::Change(change) = request else {
            return Ok(format!("{}\n{}\n", self.view().table(), self.folder.export()));
        };
        let (Change::Kill(target) | Change::Pause(target) | Change::Resume(target) | Change::Restart(target)) =
            &change;
        let index = self.find(&target.master)?;
        let master = &mut self.masters[index];
        let done = match change {
            Change::Kill(_) => {
                master.check_running()?;
                master.kill().await;
                self.relay.mark_down(index);
                "killed"
            }
            Change::Pause(_) => master.pause().await.map(|()| "paused")?,
            Change::Resume(_) => master.resume().map(|()| "resumed")?,
            Change::Restart(_) => master.restart().map(|()| "restarting")?,
        };
        Ok(format!("{} {done}\n", master.name))
    }

    /// The index of the master that the user has named.
    fn find(&mut self, name: &str) -> Result<usize, Error> {
        let [store, ..] = self.view().leaders;
        let name = match name {
            "leader" => {
                store.ok_or_else(|| Error::Refused("the store has no leader now: name a master".into()))?
            }
            name => name.into(),
        };
        let names = Vec::from_iter(self.masters.iter().map(|master| master.name.as_str()));
        let unknown =
            || Error::Refused(format!("there is no master {name}: choose {}, or leader", names.join(", ")));
        names.iter().position(|known| *known == name).ok_or_else(unknown)
    }
}

fn count(number: u8, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}
