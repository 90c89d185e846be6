//! The member's services for clients in the same process.

use super::{http, member::Member};
use etcd::{LocalMember, Messages, pb};
use prometheus_client::registry::Registry;
use std::net::IpAddr;
use tonic::{Request, Status};

impl LocalMember for Member {
    fn open_keep_alive(
        &self,
        request: Request<Messages<pb::LeaseKeepAliveRequest>>,
    ) -> Result<Messages<pb::LeaseKeepAliveResponse>, Status> {
        self.keep_alive(request)
    }

    fn open_watch(
        &self,
        request: Request<Messages<pb::WatchRequest>>,
    ) -> Result<Messages<pb::WatchResponse>, Status> {
        self.watch_on(request)
    }

    fn silent_peers(&self) -> Option<Vec<IpAddr>> {
        self.node.silent_peers()
    }

    fn metrics(&self) -> Registry {
        http::registry(self)
    }
}
