//! The process of a master, and what the user can do to it.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Stdio;
use std::{env, future::pending, io};

use nix::sys::signal::Signal;
use tokio::process::Child;

use crate::view::State;
use crate::{Error, child};

/// The lines of a log that an error message quotes.
const QUOTED_LINES: usize = 10;

pub(crate) struct Master {
    pub(crate) name: String,
    /// The arguments of `trireme all`.
    arguments: Vec<String>,
    log: PathBuf,
    process: Option<Child>,
    pub(crate) state: State,
}

impl Master {
    pub(crate) fn new(name: String, arguments: Vec<String>, log: PathBuf) -> Self {
        Self { name, arguments, log, process: None, state: State::Killed }
    }

    pub(crate) fn start(&mut self) -> Result<(), Error> {
        self.process = Some(self.spawn().map_err(Error::system(format!("start {}", self.name)))?);
        self.state = State::Starting;
        Ok(())
    }

    fn spawn(&self) -> io::Result<Child> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = child::own(&["all"]);
        // These variables are meant for the user's own programs.
        for (name, _) in env::vars_os() {
            if name == "RUST_LOG" || name.as_encoded_bytes().starts_with(b"ETCD_") {
                command.env_remove(name);
            }
        }
        // Outside the terminal's process group, a master still serves while the user's command handles Ctrl-C.
        command.process_group(0).args(&self.arguments);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()
    }

    /// Records the relay's verdict on its API server.
    pub(crate) fn observe(&mut self, is_ready: bool) {
        self.state = match self.state {
            State::Starting | State::NotReady if is_ready => State::Ready,
            State::Ready if !is_ready => State::NotReady,
            state => state,
        };
    }

    pub(crate) fn pid(&self) -> Option<u32> {
        self.process.as_ref()?.id()
    }

    fn signal(&self, signal: Signal) {
        self.process.iter().for_each(|process| child::signal(process, signal));
    }

    /// Fails unless the process exists.
    pub(crate) fn check_running(&self) -> Result<(), Error> {
        let Self { name, .. } = self;
        let refusal =
            || Error::Refused(format!("{name} is not running: start it with `trireme dev restart {name}`"));
        self.pid().map(drop).ok_or_else(refusal)
    }

    /// Returns when the process has exited.
    pub(crate) async fn kill(&mut self) {
        self.signal(Signal::SIGKILL);
        if let Some(mut process) = self.process.take() {
            // This fails only for a process that was reaped already.
            let _ = process.wait().await;
        }
        self.state = State::Killed;
    }

    pub(crate) async fn pause(&mut self) -> Result<(), Error> {
        if self.state == State::Restarting {
            return Err(Error::Refused(format!("{} is shutting down: wait for its restart", self.name)));
        }
        if let Some(process) = &mut self.process {
            child::until_following(process).await;
        }
        self.check_running()?;
        self.signal(Signal::SIGSTOP);
        self.state = State::Paused;
        Ok(())
    }

    pub(crate) fn resume(&mut self) -> Result<(), Error> {
        self.check_running()?;
        self.signal(Signal::SIGCONT);
        if self.state == State::Paused {
            self.state = State::NotReady;
        }
        Ok(())
    }

    /// Starts the master, or begins its shutdown. The caller starts it again when it has exited.
    pub(crate) fn restart(&mut self) -> Result<(), Error> {
        if self.process.is_none() {
            return self.start();
        }
        self.signal(Signal::SIGTERM);
        self.signal(Signal::SIGCONT);
        self.state = State::Restarting;
        Ok(())
    }

    /// Waits until the process exits, and describes how. It is cancel safe.
    pub(crate) async fn exit(&mut self) -> String {
        let Some(process) = &mut self.process else { return pending().await };
        let how = process.wait().await.map_or_else(|error| error.to_string(), |status| status.to_string());
        self.process = None;
        format!("{} has exited ({how})", self.name)
    }

    /// The end of the log.
    pub(crate) fn last_lines(&self) -> String {
        let log = fs::read(&self.log).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines = log.lines().skip(log.lines().count().saturating_sub(QUOTED_LINES));
        Vec::from_iter(lines.map(|line| format!("{}: {line}", self.name))).join("\n")
    }
}
