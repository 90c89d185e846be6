//! Device plugins: their registration, and the devices that they list.
//!
//! Invariants:
//! - A resource has one plugin: the one that has registered last.
//! - A resource that has had a plugin is remembered, so that its pods never start without their devices.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::FileTypeExt,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use async_trait::async_trait;
use meta::rules::resources::is_extended;
use parking_lot::Mutex;
use tokio::{sync::watch, time::Instant};
use tokio_util::task::AbortOnDropHandle;
use tonic::{
    Request, Response, Status,
    transport::{Channel, Server},
};

use super::{
    proto::plugin::{
        Device, Empty, Options, RegisterRequest,
        device_plugin_client::DevicePluginClient,
        registration_server::{Registration, RegistrationServer},
    },
    records,
};
use crate::{
    Error,
    error::Result,
    os::socket,
    plugins::{Handler, MAX_BACKOFF, PluginInfo, with_timeout},
};

const VERSION: &str = "v1beta1";
/// The directory of the sockets, below the root directory.
const FOLDER: &str = "device-plugins";
const SOCKET: &str = "kubelet.sock";
/// The file with the number of devices of each resource. Plugins can write to [`FOLDER`], so it is not there.
const COUNTS_FILE: &str = "device-plugins.json";
/// Timeout of a call to a plugin.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the devices of a plugin that is away stay in the node's capacity.
const GRACE_PERIOD: Duration = Duration::from_secs(300);

impl Device {
    pub(crate) fn is_healthy(&self) -> bool {
        self.health == "Healthy"
    }
}

/// A connection to a plugin.
pub(super) struct Plugin {
    pub(super) client: DevicePluginClient<Channel>,
    pub(super) options: Options,
    /// Held while devices are chosen, so that the plugin's preference is about those that are free.
    pub(super) turn: tokio::sync::Mutex<()>,
}

/// A plugin's latest list of devices.
#[derive(Clone)]
pub(super) struct Offer {
    pub(super) plugin: Arc<Plugin>,
    pub(super) devices: Arc<BTreeMap<String, Device>>,
    pub(super) is_connected: bool,
}

impl Offer {
    /// The IDs of the healthy devices.
    pub(super) fn healthy(&self) -> impl Iterator<Item = &String> {
        self.devices.values().filter(|device| device.is_healthy()).map(|device| &device.id)
    }
}

struct Resource {
    /// `None` until a plugin has listed its devices to this kubelet.
    offer: Option<Offer>,
    count: usize,
    changed_at: Instant,
    task: Option<AbortOnDropHandle<()>>,
}

impl Resource {
    fn remembered(count: usize) -> Self {
        Self { offer: None, count, changed_at: Instant::now(), task: None }
    }
}

/// The numbers of a resource's devices.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Count {
    /// Those that were listed last, however long ago.
    pub(crate) listed: usize,
    pub(crate) capacity: usize,
    pub(crate) allocatable: usize,
}

/// The resources of device plugins, by name.
pub(crate) struct Plugins {
    this: Weak<Self>,
    root: PathBuf,
    resources: Mutex<BTreeMap<String, Resource>>,
    /// The content of [`COUNTS_FILE`].
    saved: tokio::sync::Mutex<BTreeMap<String, usize>>,
    /// Signals that the statuses of the node and of pods with devices should be updated.
    pub(crate) changed: watch::Sender<()>,
}

impl Plugins {
    pub(super) fn load(root: &Path) -> Arc<Self> {
        let saved: BTreeMap<String, usize> = records::read(&root.join(COUNTS_FILE)).unwrap_or_default();
        let resources =
            saved.iter().map(|(name, count)| (name.clone(), Resource::remembered(*count))).collect();
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            root: root.into(),
            resources: Mutex::new(resources),
            saved: tokio::sync::Mutex::new(saved),
            changed: watch::Sender::default(),
        })
    }

    /// The numbers of devices, by resource.
    pub(crate) fn counts(&self) -> BTreeMap<String, Count> {
        let count = |resource: &Resource| {
            let offer = resource.offer.as_ref().filter(|offer| offer.is_connected);
            let is_recent = offer.is_some() || resource.changed_at.elapsed() < GRACE_PERIOD;
            Count {
                listed: resource.count,
                capacity: if is_recent { resource.count } else { 0 },
                allocatable: offer.map_or(0, |offer| offer.healthy().count()),
            }
        };
        self.resources.lock().iter().map(|(name, resource)| (name.clone(), count(resource))).collect()
    }

    /// The devices of a resource as its plugin has listed them, by ID.
    pub(crate) fn devices(&self, resource: &str) -> Arc<BTreeMap<String, Device>> {
        self.offer(resource).map(|offer| offer.devices).unwrap_or_default()
    }

    pub(super) fn provides(&self, resource: &str) -> bool {
        self.resources.lock().contains_key(resource)
    }

    pub(super) fn offer(&self, resource: &str) -> Option<Offer> {
        self.resources.lock().get(resource)?.offer.clone()
    }

    pub(super) async fn serve(self: Arc<Self>) {
        let folder = self.root.join(FOLDER);
        // Plugins register again when their own socket disappears, or when the kubelet's appears.
        let entries = fs::read_dir(&folder).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_socket())) {
            let _ = fs::remove_file(entry.path());
        }
        let router = Server::builder().add_service(RegistrationServer::from_arc(self));
        socket::serve(&folder.join(SOCKET), router).await;
    }

    fn add(&self, name: &str, versions: &[String], socket: &Path) -> Result<()> {
        if !versions.iter().any(|version| version == VERSION) {
            return Err(Error::Plugin(format!(
                "the device plugin API {versions:?} is not supported: use {VERSION}"
            )));
        }
        if !is_extended(name) {
            return Err(Error::Plugin(format!(
                "the resource name {name:?} is invalid: use one like example.com/gpu"
            )));
        }
        tracing::info!(resource = name, socket = %socket.display(), "device plugin registered");
        let mut resources = self.resources.lock();
        let resource = resources.entry(name.into()).or_insert_with(|| Resource::remembered(0));
        resource.offer.iter_mut().for_each(|offer| offer.is_connected = false);
        resource.changed_at = Instant::now();
        let this = self.this.clone();
        let name = name.to_owned();
        let socket = socket.to_owned();
        let start = move || follow(this.clone(), name.clone(), socket.clone());
        let task = tokio::spawn(platform::tasks::restarting("device plugin", start));
        resource.task = Some(AbortOnDropHandle::new(task));
        Ok(())
    }

    /// Changes a resource, unless the calling task follows a plugin that was replaced.
    fn change(&self, name: &str, change: impl FnOnce(&mut Resource)) {
        let is_own = |resource: &&mut Resource| {
            resource.task.as_ref().is_some_and(|task| task.abort_handle().id() == tokio::task::id())
        };
        self.resources.lock().get_mut(name).filter(is_own).map(change);
        self.changed.send_replace(());
    }

    /// Saves the number of devices before any pod can get one.
    async fn accept(&self, name: &str, offer: Offer) -> Result<()> {
        let (mut saved, count) = (self.saved.lock().await, offer.devices.len());
        let mut new = saved.clone();
        if new.insert(name.into(), count) != Some(count) {
            records::write(&self.root.join(COUNTS_FILE), &new).await?;
            *saved = new;
        }
        self.change(name, |resource| (resource.count, resource.offer) = (count, Some(offer)));
        Ok(())
    }
}

/// Follows a plugin's list of devices for as long as its socket exists.
async fn follow(plugins: Weak<Plugins>, name: String, socket: PathBuf) {
    let mut last = String::new();
    loop {
        let why = watch(&plugins, &name, &socket)
            .await
            .err()
            .map_or("its list has ended".into(), |error| error.chain());
        let Some(plugins) = plugins.upgrade() else { return };
        plugins.change(&name, |resource| {
            if let Some(offer) = resource.offer.as_mut().filter(|offer| offer.is_connected) {
                (offer.is_connected, resource.changed_at) = (false, Instant::now());
            }
        });
        drop(plugins);
        if why != last {
            tracing::warn!(
                resource = name,
                why,
                "the device plugin is away, so new pods cannot get its devices"
            );
            last = why;
        }
        tokio::time::sleep(MAX_BACKOFF).await;
        if !socket.exists() {
            return;
        }
    }
}

async fn watch(plugins: &Weak<Plugins>, name: &str, socket: &Path) -> Result<()> {
    let mut client = DevicePluginClient::new(socket::channel(socket));
    let options = client.get_device_plugin_options(Empty {});
    let options = with_timeout(CALL_TIMEOUT, name, "GetDevicePluginOptions", options).await?;
    // A plugin sends nothing, not even headers, until it has found its devices.
    let mut lists =
        with_timeout(Duration::MAX, name, "ListAndWatch", client.list_and_watch(Empty {})).await?;
    let plugin = Arc::new(Plugin { client, options, turn: tokio::sync::Mutex::default() });
    let broken = |status: Status| Error::Plugin(format!("ListAndWatch: {}", status.message()));
    while let Some(list) = lists.message().await.map_err(broken)? {
        let devices = Arc::new(list.devices.into_iter().map(|device| (device.id.clone(), device)).collect());
        let Some(plugins) = plugins.upgrade() else { break };
        plugins.accept(name, Offer { plugin: plugin.clone(), devices, is_connected: true }).await?;
    }
    Ok(())
}

#[async_trait]
impl Registration for Plugins {
    async fn register(
        &self,
        request: Request<RegisterRequest>,
    ) -> std::result::Result<Response<Empty>, Status> {
        let RegisterRequest { version, endpoint, resource_name } = request.into_inner();
        if endpoint == SOCKET || Path::new(&endpoint).file_name().is_none_or(|name| name != endpoint.as_str())
        {
            return Err(Status::invalid_argument(format!(
                "the endpoint {endpoint:?} is invalid: give the name of the plugin's socket in {FOLDER}"
            )));
        }
        let added = self.add(&resource_name, &[version], &self.root.join(FOLDER).join(endpoint));
        added.map(|()| Response::new(Empty {})).map_err(|error| Status::invalid_argument(error.chain()))
    }
}

#[async_trait]
impl Handler for Plugins {
    fn kind(&self) -> &'static str {
        "DevicePlugin"
    }

    async fn admit(&self, _: &Path, endpoint: &Path, info: &PluginInfo) -> Result<()> {
        self.add(&info.name, &info.supported_versions, endpoint)
    }

    /// A plugin is away when its list ends.
    async fn remove(&self, _: &Path) {}
}
