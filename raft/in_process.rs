//! The member of this process, for clients that run in the same process.
//!
//! Keeps true: the services that answer them are those that answer on the wire, and answer the same; but nothing is
//! encoded, and the values that a watch gives are the state machine's own bytes, one copy for all. Nobody is let in
//! before the member serves clients, nor when it has begun to stop.

use crate::{
    etcd::{lease::Keeps, member::Member, pb, watch::Requests},
    flags::Flags,
};
use futures::stream::BoxStream;
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use parking_lot::RwLock;
use tonic::{Request, Status};

/// Where a member and its clients in the same process meet. All clones are one place; the default is nobody's.
#[derive(Clone, Default)]
pub struct InProcess(Arc<Place>);

#[derive(Default)]
struct Place {
    urls: Vec<String>,
    member: RwLock<Option<Client>>,
    served: AtomicBool,
}

/// Answers clients like a connection to the member. Who keeps it for long keeps a member that has stopped from closing
/// its databases.
#[derive(Clone)]
pub struct Client(Arc<Member>);

/// The member can be found as long as this is there.
pub(crate) struct Open(InProcess);

impl InProcess {
    /// For the member that [`run`](crate::run) will run with these flags.
    #[must_use]
    pub fn new(flags: &Flags) -> Self {
        let urls = flags.listen_client_urls.iter().chain(&flags.advertise_client_urls);
        let urls = urls.map(|url| plain(url).to_string()).collect();
        Self(Arc::new(Place { urls, ..Place::default() }))
    }

    /// Whether this is the place of the member that clients elsewhere reach by a URL: one of its `--listen-client-urls` or
    /// `--advertise-client-urls`.
    #[must_use]
    pub fn is_at(&self, url: &str) -> bool {
        self.0.urls.iter().any(|served| served == plain(url))
    }

    /// The member, if it serves clients now.
    #[must_use]
    pub fn client(&self) -> Option<Client> {
        self.0.member.read().clone()
    }

    /// Whether the member has served clients since the process started.
    #[must_use]
    pub fn has_served(&self) -> bool {
        self.0.served.load(Ordering::Relaxed)
    }

    /// Lets clients in.
    pub(crate) fn open(&self, member: &Arc<Member>) -> Open {
        self.0.served.store(true, Ordering::Relaxed);
        self.set(Some(Client(member.clone())));
        Open(self.clone())
    }

    fn set(&self, client: Option<Client>) {
        *self.0.member.write() = client;
    }
}

impl fmt::Debug for InProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("InProcess").field(&self.0.urls).finish()
    }
}

fn plain(url: &str) -> &str {
    url.trim_end_matches('/')
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.set(None);
    }
}

impl Client {
    /// The KV service.
    #[must_use]
    pub fn kv(&self) -> &impl pb::kv_server::Kv {
        &*self.0
    }

    /// The Lease service; keep-alives go through [`Client::keep_alive`].
    #[must_use]
    pub fn lease(&self) -> &impl pb::lease_server::Lease {
        &*self.0
    }

    /// `LeaseKeepAlive`.
    ///
    /// # Errors
    /// When the request asks for a leader and there is none.
    pub fn keep_alive(
        &self,
        request: Request<impl Keeps>,
    ) -> Result<BoxStream<'static, Result<pb::LeaseKeepAliveResponse, Status>>, Status> {
        self.0.keep_alive(request)
    }

    /// `Watch`.
    ///
    /// # Errors
    /// When the request asks for a leader and there is none.
    pub fn watch(
        &self,
        request: Request<impl Requests>,
    ) -> Result<BoxStream<'static, Result<pb::WatchResponse, Status>>, Status> {
        self.0.watch_on(request)
    }
}
