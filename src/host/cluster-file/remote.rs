//! Reaches the hosts of a cluster file.
//!
//! Invariant: a script waits for that of an interrupted run, which outlives its connection.

use std::io::Cursor;

use host_base::{
    Error, Result,
    os::address,
    printable,
    ssh::{self, Session, quote},
};
use jiff::Timestamp;

use crate::file::Entry;

/// The file that a run locks from its survey to its end. It names its holder.
const RUN_LOCK: &str = "/run/trireme-apply.lock";
const SCRIPT_LOCK: &str = "/run/trireme-apply-script.lock";
const SSH_OPTIONS: &str = "-T -o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=10 --";

pub(crate) struct Ssh {
    command: ssh::Ssh,
    /// The description of this run in a lock.
    holder: String,
}

impl Ssh {
    pub(crate) fn new(command: &str) -> Result<Self> {
        let holder = format!("on {}, since {}", address::name(None).unwrap_or_default(), Timestamp::now());
        Ok(Self { command: ssh::Ssh::new(command)?.with_options(SSH_OPTIONS), holder })
    }

    /// Returns the script's output.
    pub(crate) fn run(&self, host: &Entry, script: &str, input: &[u8]) -> Result<String> {
        let locked = format!(
            "(umask 077; touch {SCRIPT_LOCK}); exec flock --close {SCRIPT_LOCK} sh -ec {}",
            quote(script)
        );
        self.command.run(&host.destination, &locked, Cursor::new(input.to_vec())).map_err(on(host))
    }

    /// Keeps other runs away from a host, for as long as the session lasts.
    pub(crate) fn lock(&self, host: &Entry) -> Result<Session> {
        let script = format!(
            "umask 077; exec 9>>{RUN_LOCK}; flock --wait 2 9 || exec cat {RUN_LOCK}; \
             echo {}. If it has ended, run kill $$ on this host >{RUN_LOCK}; echo; exec cat",
            quote(&self.holder)
        );
        let (session, holder) = self.command.open(&host.destination, &script).map_err(on(host))?;
        let why = match holder {
            _ if holder.is_empty() => return Ok(session),
            _ if holder.starts_with(&self.holder) => "this machine is listed twice: keep one entry".into(),
            _ => format!("another trireme apply is running {}", printable(&holder)),
        };
        Err(on(host)(Error::Refused(why)))
    }
}

fn on(host: &Entry) -> impl FnOnce(Error) -> Error {
    |error| Error::Refused(format!("{}: {}", host.address, error.with_cause()))
}
