//! DRA drivers: their registration, the calls to them, and the removal of the ResourceSlices of one that is gone.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    time::Duration,
};

use async_trait::async_trait;
use k8s_openapi::api::resource::v1::ResourceSlice;
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, ListParams},
};
use parking_lot::Mutex;
use tokio::{net::UnixStream, sync::Notify, time::Instant};
use tonic::{Request, Status, client::Grpc, transport::Channel};

use super::proto::dra;
use crate::{
    Error,
    error::Result,
    os::socket,
    plugins::{Handler, PluginInfo, with_timeout},
};

/// The supported services, the preferred one first.
const SERVICES: [&str; 2] = ["v1.DRAPlugin", "v1beta1.DRAPlugin"];
/// Timeout of a call to a driver.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);
/// How long a driver may be away before its ResourceSlices are deleted.
const GRACE_PERIOD: Duration = Duration::from_secs(30);
/// Interval of checking that the registered drivers still listen. A killed one leaves its sockets behind.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A registered instance of a driver.
#[derive(Clone)]
pub(super) struct Driver {
    name: String,
    socket: PathBuf,
    endpoint: PathBuf,
    service: &'static str,
    channel: Channel,
}

impl Driver {
    pub(super) async fn prepare(&self, claim: &dra::Claim) -> Result<Vec<dra::Device>> {
        const METHOD: &str = "NodePrepareResources";
        let result = self.call::<dra::PrepareResponse>(METHOD, claim).await?.claims.remove(&claim.uid);
        self.check(METHOD, claim, result.as_ref().map(|result| &*result.error))?;
        Ok(result.unwrap_or_default().devices)
    }

    pub(super) async fn unprepare(&self, claim: &dra::Claim) -> Result<()> {
        const METHOD: &str = "NodeUnprepareResources";
        let result = self.call::<dra::UnprepareResponse>(METHOD, claim).await?.claims.remove(&claim.uid);
        self.check(METHOD, claim, result.as_ref().map(|result| &*result.error))
    }

    fn check(&self, method: &str, claim: &dra::Claim, error: Option<&str>) -> Result<()> {
        match error.unwrap_or("the answer lacks the claim") {
            "" => Ok(()),
            why => {
                Err(Error::Plugin(format!("{}: {method} of ResourceClaim {}: {why}", self.name, claim.name)))
            }
        }
    }

    async fn call<T: prost::Message + Default + 'static>(
        &self,
        method: &str,
        claim: &dra::Claim,
    ) -> Result<T> {
        let mut request = Request::new(dra::Request { claims: vec![claim.clone()] });
        request.set_timeout(CALL_TIMEOUT);
        let path = format!("/k8s.io.kubelet.pkg.apis.dra.{}/{method}", self.service);
        let call = async {
            let path =
                http::uri::PathAndQuery::try_from(path).map_err(|error| Status::from_error(error.into()))?;
            let mut grpc = Grpc::new(self.channel.clone());
            grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
            grpc.unary(request, path, tonic_prost::ProstCodec::default()).await
        };
        with_timeout(CALL_TIMEOUT, &self.name, method, call).await
    }
}

/// The registered drivers, oldest first. A driver has two instances during its rolling update.
#[derive(Default)]
pub(crate) struct Drivers {
    all: Mutex<Vec<Driver>>,
    registered: Notify,
}

impl Drivers {
    /// The instances that listen, oldest first.
    async fn alive(&self) -> Vec<Driver> {
        let (all, mut alive) = (self.all.lock().clone(), Vec::new());
        for driver in all {
            if UnixStream::connect(&driver.endpoint).await.is_ok() {
                alive.push(driver);
            }
        }
        alive
    }

    pub(super) async fn get(&self, name: &str) -> Result<Driver> {
        self.alive().await.into_iter().rfind(|driver| driver.name == name).ok_or_else(|| {
            Error::Plugin(format!("waiting for the DRA driver {name}: check that its pod runs on this node"))
        })
    }

    /// Deletes the node's ResourceSlices of drivers that are gone, until dropped. No pod is then scheduled for them.
    pub(crate) async fn remove_stale_slices(&self, api: Api<ResourceSlice>, node: &str) {
        let (mut before, mut due) = (BTreeSet::new(), Some(Instant::now() + GRACE_PERIOD));
        loop {
            let alive: BTreeSet<String> = self.alive().await.into_iter().map(|driver| driver.name).collect();
            if !before.is_subset(&alive) {
                due = Some(Instant::now() + GRACE_PERIOD);
            }
            if due.is_some_and(|due| due <= Instant::now()) {
                let removed = remove_slices(&api, node, &alive).await;
                due = removed.err().map(|error| {
                    tracing::warn!(error = error.chain(), "cannot remove stale ResourceSlices, trying again");
                    Instant::now() + GRACE_PERIOD
                });
            }
            if due.is_none() && self.all.lock().is_empty() && alive.is_empty() {
                self.registered.notified().await;
            } else {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
            before = alive;
        }
    }
}

async fn remove_slices(api: &Api<ResourceSlice>, node: &str, alive: &BTreeSet<String>) -> Result<()> {
    let slices = api.list(&ListParams::default().fields(&format!("spec.nodeName={node}"))).await;
    let slices = slices.map_err(Error::api("list the node's ResourceSlices"))?;
    for slice in slices.iter().filter(|slice| !alive.contains(&slice.spec.driver)) {
        let name = slice.name_any();
        tracing::info!(
            slice = name,
            driver = slice.spec.driver,
            "deleting a ResourceSlice whose driver is gone"
        );
        let deleted = api.delete(&name, &DeleteParams::default()).await;
        deleted.map_err(Error::api(format!("delete ResourceSlice {name}")))?;
    }
    Ok(())
}

#[async_trait]
impl Handler for Drivers {
    fn kind(&self) -> &'static str {
        "DRAPlugin"
    }

    async fn admit(&self, socket: &Path, endpoint: &Path, info: &PluginInfo) -> Result<()> {
        let (name, offered) = (info.name.clone(), &info.supported_versions);
        let service = SERVICES
            .into_iter()
            .find(|service| offered.iter().any(|one| one == service))
            .ok_or_else(|| {
                Error::Plugin(format!(
                    "the services {offered:?} of DRA driver {name} are not supported: use {}",
                    SERVICES[0]
                ))
            })?;
        self.remove(socket).await;
        tracing::info!(driver = name, endpoint = %endpoint.display(), "DRA driver registered");
        let channel = socket::channel(endpoint);
        self.all.lock().push(Driver {
            name,
            socket: socket.into(),
            endpoint: endpoint.into(),
            service,
            channel,
        });
        self.registered.notify_one();
        Ok(())
    }

    async fn remove(&self, socket: &Path) {
        self.all.lock().retain(|driver| driver.socket != socket);
    }
}
