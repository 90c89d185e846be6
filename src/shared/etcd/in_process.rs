//! Direct access to a member for clients in the same process.
//!
//! The same service implementations answer as over gRPC, but nothing is encoded, and watches share the state
//! machine's copy of each value. The member is available only between becoming ready and starting to shut
//! down.

use crate::pb::{self, kv_server::Kv, lease_server::Lease};
use futures::stream::BoxStream;
use parking_lot::RwLock;
use prometheus_client::registry::Registry;
use std::{
    fmt,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};
use tonic::{Request, Status};

/// The requests or the responses of a streaming call.
pub type Messages<T> = BoxStream<'static, Result<T, Status>>;

/// A member in this process: the KV and Lease services, and the streaming calls, whose gRPC signatures accept
/// only a stream from the network.
pub trait LocalMember: Kv + Lease<LeaseKeepAliveStream = Messages<pb::LeaseKeepAliveResponse>> {
    /// `LeaseKeepAlive`.
    ///
    /// # Errors
    /// When the request requires a leader and there is none.
    fn open_keep_alive(
        &self,
        request: Request<Messages<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Messages<pb::LeaseKeepAliveResponse>, Status>;

    /// `Watch`.
    ///
    /// # Errors
    /// When the request requires a leader and there is none.
    fn open_watch(
        &self,
        request: Request<Messages<pb::WatchRequest>>,
    ) -> Result<Messages<pb::WatchResponse>, Status>;

    /// If the member leads: the addresses of the members that have stopped answering it.
    fn silent_peers(&self) -> Option<Vec<IpAddr>>;

    /// The member's current metrics.
    fn metrics(&self) -> Registry;
}

/// A slot through which clients find the member in this process. Clones share the slot.
/// `InProcess::default()` matches no URL, so clients never find a member through it.
#[derive(Clone, Default)]
pub struct InProcess(Arc<Slot>);

#[derive(Default)]
struct Slot {
    urls: Vec<String>,
    member: RwLock<Option<Arc<dyn LocalMember>>>,
    served: AtomicBool,
    disk_full: AtomicBool,
}

/// A guard: clients can find the member until it is dropped.
pub struct Registration(InProcess);

impl InProcess {
    /// Creates the slot for a member with these client URLs.
    #[must_use]
    pub fn new<'a>(urls: impl IntoIterator<Item = &'a str>) -> Self {
        let urls = urls.into_iter().map(|url| normalize(url).to_owned()).collect();
        Self(Arc::new(Slot { urls, ..Slot::default() }))
    }

    /// Whether `url` is one of the member's client URLs.
    #[must_use]
    pub fn has_url(&self, url: &str) -> bool {
        self.0.urls.iter().any(|served| served == normalize(url))
    }

    /// The member, if it serves clients now. Do not keep it for long: that prevents a stopped member from
    /// closing its databases.
    #[must_use]
    pub fn member(&self) -> Option<Arc<dyn LocalMember>> {
        self.0.member.read().clone()
    }

    /// Whether the member has served clients since the process started.
    #[must_use]
    pub fn has_served(&self) -> bool {
        self.0.served.load(Ordering::Relaxed)
    }

    /// Whether the member has stopped, and waits for free disk space.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.0.disk_full.load(Ordering::Relaxed)
    }

    /// Sets what [`InProcess::is_disk_full`] returns.
    pub fn set_disk_full(&self, is_full: bool) {
        self.0.disk_full.store(is_full, Ordering::Relaxed);
    }

    /// Makes the member available to clients.
    #[must_use]
    pub fn register(&self, member: Arc<dyn LocalMember>) -> Registration {
        self.0.served.store(true, Ordering::Relaxed);
        self.set(Some(member));
        Registration(self.clone())
    }

    fn set(&self, member: Option<Arc<dyn LocalMember>>) {
        *self.0.member.write() = member;
    }
}

impl fmt::Debug for InProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("InProcess").field(&self.0.urls).finish()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.set(None);
    }
}

fn normalize(url: &str) -> &str {
    url.trim_end_matches('/')
}
