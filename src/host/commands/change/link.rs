//! The two ways by which a request of `trireme change` reaches a host: through the API, or by SSH.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use cluster::requests::{self, Request};
use host_base::{Error, Result, os::locks};
use host_config::components::Host;
use machine::{converge::STATE_DIR, records::setup};
use serde_json::json;
use tokio::runtime::Handle;

use super::host::{self, HostRequest};
use crate::{
    rolling::{self, LOCK_FILE, LOCK_TIMEOUT, Ssh, Target},
    status::Redactor,
};

/// The times for the answer of a host that seems to be off, of one that restarts its units, and of any other.
const OFF_TIMEOUT: Duration = Duration::from_secs(10);
const RESTART_TIMEOUT: Duration = Duration::from_secs(420);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// A master's access to all hosts.
pub(crate) struct Link<'a> {
    pub(crate) own: &'a Host,
    pub(crate) ssh: Option<Ssh>,
    pub(crate) handle: &'a Handle,
}

impl Link<'_> {
    /// Returns the host's output.
    pub(crate) fn send(&self, target: &Target, request: &HostRequest) -> Result<String> {
        let body = json!(request);
        if self.ssh.is_some() || target.name == self.own.name {
            let ssh = self.ssh.clone().unwrap_or_default();
            return rolling::execute(
                &ssh,
                target,
                "trireme change --take",
                std::io::Cursor::new(body.to_string()),
            );
        }
        let timeout = match request {
            HostRequest::Ping if !target.is_ready => OFF_TIMEOUT,
            HostRequest::Apply { .. } | HostRequest::Encrypt { .. } => RESTART_TIMEOUT,
            _ => ANSWER_TIMEOUT,
        };
        self.handle.block_on(requests::send(self.own, &target.name, target.role, body, timeout))
    }

    /// Succeeds once the host has finished all earlier requests.
    pub(super) fn ping(&self, target: &Target) -> Result<()> {
        if let Some(ssh) = &self.ssh {
            return rolling::ping(ssh, target, "");
        }
        self.send(target, &HostRequest::Ping).map(drop).map_err(|error| {
            Error::Refused(format!(
                "{}: {}, and nothing was changed. That host must run this release, have the right time, and reach the \
                 API. If it cannot, give --ssh",
                target.name,
                error.with_cause()
            ))
        })
    }
}

/// The file in which the agent puts this host's last request.
pub(crate) fn request_file() -> PathBuf {
    Path::new(STATE_DIR).join("request")
}

/// Handles the request on the standard input.
pub(super) fn take(handle: &Handle) -> Result<String> {
    host::perform(serde_json::from_reader(io::stdin()).map_err(Error::api("read the request"))?, handle)
}

/// Handles the request that the agent has taken, and publishes the result.
pub(super) fn answer(handle: &Handle) -> Result<String> {
    let text = fs::read(request_file()).map_err(Error::file("read", request_file()))?;
    let mut request: Request = serde_json::from_slice(&text).map_err(Error::api("read the request"))?;
    let body = serde_json::from_value(request.body.take()).map_err(Error::api("read the request"));
    let own = setup::read()?.host;
    let done = body.and_then(|body| {
        let _lock = locks::take_within(Path::new(LOCK_FILE), LOCK_TIMEOUT)?;
        handle.block_on(host::check_published(&body, &own))?;
        host::perform(body, handle)
    });
    let result = done.as_ref().cloned().map_err(|error| Redactor::of_options().text(&error.with_cause()));
    handle.block_on(request.answer(&own, result))?;
    done
}
