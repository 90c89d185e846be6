//! The client against a mock of logind at the other end of a socket pair, without a bus.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::net::UnixStream;
use zbus::{connection::Builder, fdo, interface, object_server::SignalEmitter};

use super::*;

/// Calls that the mock has received.
type Calls = Arc<Mutex<Vec<String>>>;

struct Login {
    asked: Calls,
    /// The other end of the last lock.
    held: Arc<Mutex<Option<UnixStream>>>,
    limit: Arc<Mutex<u64>>,
}

#[interface(name = "org.freedesktop.login1.Manager")]
impl Login {
    fn inhibit(&self, what: &str, who: &str, _why: &str, mode: &str) -> fdo::Result<OwnedFd> {
        self.asked.lock().push(format!("{what} {who} {mode}"));
        let (own, theirs) = UnixStream::pair().unwrap();
        *self.held.lock() = Some(own);
        Ok(std::os::fd::OwnedFd::from(theirs.into_std().unwrap()).into())
    }

    #[zbus(property, name = "InhibitDelayMaxUSec")]
    fn limit(&self) -> u64 {
        *self.limit.lock()
    }

    #[zbus(signal)]
    async fn prepare_for_shutdown(emitter: &SignalEmitter<'_>, start: bool) -> zbus::Result<()>;
}

struct Systemd {
    asked: Calls,
    limit: Arc<Mutex<u64>>,
}

#[interface(name = "org.freedesktop.systemd1.Manager")]
impl Systemd {
    fn kill_unit(&self, name: &str, whom: &str, signal: i32) {
        self.asked.lock().push(format!("{name} {whom} {signal}"));
        *self.limit.lock() = 40_000_000;
    }
}

#[tokio::test]
async fn shutdowns_wait_for_the_lock() {
    let (asked, held, limit) = (Calls::default(), Arc::default(), Arc::new(Mutex::new(5_000_000)));
    let login = Login { asked: asked.clone(), held: Arc::clone(&held), limit: limit.clone() };
    let systemd = Systemd { asked: asked.clone(), limit };
    let (theirs, ours) = UnixStream::pair().unwrap();
    let server = async {
        let builder = Builder::unix_stream(theirs.into_std().unwrap()).server(zbus::Guid::generate()).p2p();
        let builder = builder.serve_at("/org/freedesktop/login1", login);
        builder.serve_at("/org/freedesktop/systemd1", systemd).build().await.unwrap()
    };
    let client = async { Builder::unix_stream(ours.into_std().unwrap()).p2p().build().await.unwrap() };
    let (server, client) = tokio::join!(server, client);

    let mut logind = Logind::on(&client).await.unwrap();
    assert_eq!(logind.limit().await.unwrap(), Duration::from_secs(5));
    let place = tempfile::tempdir().unwrap();
    let folder = place.path().join("logind.conf.d");
    let wanted = Duration::from_secs(40);
    logind.raise(&client, wanted, &folder).await.unwrap();
    assert_eq!(logind.limit().await.unwrap(), wanted);
    let file = folder.join(DROP_IN);
    assert!(fs::read_to_string(&file).unwrap().ends_with("[Login]\nInhibitDelayMaxSec=40\n"));
    assert!(file > folder.join("unattended-upgrades-logind-maxdelay.conf"));
    let former = folder.join("99-kubelet.conf");
    for (text, is_renamed) in [
        ("# The kubelet's shutdownGracePeriod.\n[Login]\nInhibitDelayMaxSec=40\n", true),
        ("# The kubelet's shutdownGracePeriod.\n[Login]\nInhibitDelayMaxSec=20\n", false),
        ("[Login]\nInhibitDelayMaxSec=40\n", false),
    ] {
        let _ = fs::remove_file(&file);
        fs::write(&former, text).unwrap();
        logind.raise(&client, wanted, &folder).await.unwrap();
        assert_eq!((file.exists(), former.exists()), (is_renamed, !is_renamed), "{text}");
    }

    let lock = logind.lock().await.unwrap();
    assert_eq!(*asked.lock(), ["systemd-logind.service all 1", "shutdown kubelet delay"]);
    let object = server.object_server().interface::<_, Login>("/org/freedesktop/login1").await.unwrap();
    for start in [true, false] {
        Login::prepare_for_shutdown(object.signal_emitter(), start).await.unwrap();
        assert_eq!(logind.next().await.unwrap(), start);
    }
    let other_end: UnixStream = held.lock().take().unwrap();
    let released = || other_end.try_read(&mut [0]).is_ok_and(|read| read == 0);
    assert!(!released(), "held");
    drop(lock);
    other_end.readable().await.unwrap();
    assert!(released(), "its end is closed, which is how logind learns of it");
}
