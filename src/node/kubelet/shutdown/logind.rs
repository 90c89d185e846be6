//! systemd-logind over D-Bus: the PrepareForShutdown signal, and inhibitor locks, which delay a shutdown up to
//! InhibitDelayMaxSec.

use std::{fs, path::Path, time::Duration};

use futures::StreamExt;
use meta::rules::logind::{DROP_IN, DROP_IN_DIR, FORMER_DROP_IN, HEADER};
use zbus::{Connection, OwnedFd};

use crate::os::{atomic_file, systemd::SystemdProxy};

/// Time for logind to reload its configuration.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(2);

#[zbus::proxy(
    interface = "org.freedesktop.login1.Manager",
    default_service = "org.freedesktop.login1",
    default_path = "/org/freedesktop/login1"
)]
trait Login {
    fn inhibit(&self, what: &str, who: &str, why: &str, mode: &str) -> zbus::Result<OwnedFd>;

    #[zbus(property(emits_changed_signal = "false"), name = "InhibitDelayMaxUSec")]
    fn longest_delay(&self) -> zbus::Result<u64>;

    #[zbus(signal)]
    fn prepare_for_shutdown(&self, start: bool) -> zbus::Result<()>;
}

/// An inhibitor lock: a shutdown waits until it is dropped, up to InhibitDelayMaxSec.
pub(super) struct Lock(#[expect(dead_code, reason = "closing it is what releases the lock")] OwnedFd);

/// A connection to logind, subscribed to PrepareForShutdown.
pub(super) struct Logind {
    login: LoginProxy<'static>,
    signals: PrepareForShutdownStream,
}

impl Logind {
    /// Connects to the system bus, and raises InhibitDelayMaxSec to `wanted` if necessary.
    pub(super) async fn connect(wanted: Duration) -> zbus::Result<Self> {
        let bus = Connection::system().await?;
        let logind = Self::on(&bus).await?;
        logind.raise(&bus, wanted, Path::new(DROP_IN_DIR)).await?;
        Ok(logind)
    }

    async fn on(bus: &Connection) -> zbus::Result<Self> {
        let login = LoginProxy::new(bus).await?;
        let signals = login.receive_prepare_for_shutdown().await?;
        Ok(Self { login, signals })
    }

    async fn limit(&self) -> zbus::Result<Duration> {
        self.login.longest_delay().await.map(Duration::from_micros)
    }

    /// Raises InhibitDelayMaxSec with a file in `folder`. A higher limit stays.
    async fn raise(&self, bus: &Connection, wanted: Duration, folder: &Path) -> zbus::Result<()> {
        let limit = self.limit().await?;
        let file = folder.join(DROP_IN);
        let former = folder.join(FORMER_DROP_IN);
        // A former file that does not set the limit in force would override the operator's with its new name.
        let text = fs::read_to_string(&former).unwrap_or_default();
        if text == content(limit) || (limit < wanted && text.starts_with(HEADER)) {
            // A file that stays is overridden by the new one, as soon as that is needed.
            let _ = fs::rename(&former, &file);
        }
        if limit >= wanted {
            return Ok(());
        }
        let written = fs::create_dir_all(folder)
            .and_then(|()| atomic_file::write_synced(&file, content(wanted).as_bytes()));
        written.map_err(|error| zbus::Error::Failure(format!("cannot write {}: {error}", file.display())))?;
        let hangup = nix::libc::SIGHUP;
        SystemdProxy::new(bus).await?.kill_unit("systemd-logind.service", "all", hangup).await?;
        let begun = tokio::time::Instant::now();
        while self.limit().await? < wanted {
            if begun.elapsed() > RELOAD_TIMEOUT {
                let (limit, wanted) = (self.limit().await?.as_secs(), wanted.as_secs());
                tracing::warn!(
                    "systemd-logind waits {limit} s at a shutdown, and pods are to have {wanted} s: another file sets \
                     InhibitDelayMaxSec; raise it there"
                );
                break;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Takes an inhibitor lock.
    pub(super) async fn lock(&self) -> zbus::Result<Lock> {
        let why = "Kubelet needs time to handle node shutdown";
        self.login.inhibit("shutdown", "kubelet", why, "delay").await.map(Lock)
    }

    /// Waits for the next signal: true when a shutdown begins, false when it is cancelled.
    pub(super) async fn next(&mut self) -> zbus::Result<bool> {
        match self.signals.next().await {
            Some(signal) => Ok(*signal.args()?.start()),
            None => Err(zbus::Error::Failure("the connection to D-Bus has ended".into())),
        }
    }
}

fn content(limit: Duration) -> String {
    format!("{HEADER}[Login]\nInhibitDelayMaxSec={}\n", limit.as_secs())
}

#[cfg(test)]
mod tests;
