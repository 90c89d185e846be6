//! The administrator's kubeconfig that a run leaves on this machine.

use std::path::Path;

use host_base::{Error, Result, os::files::read_text};
use jiff::Timestamp;
use pki::{Credential, Kubeconfig};

/// The user in it. The file of any other user is never replaced.
pub(crate) const USER: &str = "trireme-apply";
const MIN_SECONDS_LEFT: i64 = 90 * 24 * 3600;

/// The file that an earlier run has written, unless it expires soon.
pub(crate) fn read(path: &Path) -> Result<Option<Kubeconfig>> {
    let text = read_text(path)?;
    let own = Kubeconfig::parse(&text).filter(|file| file.user == USER);
    if own.is_none() && !text.trim().is_empty() {
        return Err(Error::Refused(format!(
            "{} is not a kubeconfig of trireme apply, and is not replaced: move it away, or set the key kubeconfig",
            path.display()
        )));
    }
    let soon = Timestamp::now().as_second() + MIN_SECONDS_LEFT;
    Ok(own.filter(|file| match &file.credential {
        Credential::Certificate { certificate, .. } => pki::not_after(certificate.as_bytes()) > Some(soon),
        Credential::Token(_) => false,
    }))
}
