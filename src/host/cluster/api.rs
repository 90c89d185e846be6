//! API clients and helpers for the host commands.

use std::{fs, path::Path, time::Duration};

use host_base::{Error, Result, StepProgress, waiting::wait};
use host_config::{
    components::{API_PORT, Host, Role, is_master_address, url},
    paths::HostPaths,
    setup::Setup,
};
use jiff::{Timestamp, fmt::rfc2822};
use kube::{
    Api, Client, Config,
    api::{DynamicObject, Patch, PatchParams, PostParams},
    client::Body,
    config::{AuthInfo, KubeConfigOptions, Kubeconfig},
    core::GroupVersionKind,
    discovery::{Scope, pinned_kind},
};
use serde_json::Value;

/// The hint that points to the logs of a master's components.
pub const JOURNAL_HINT: &str = "journalctl -u trireme has details";
/// The tolerated clock skew, in seconds.
pub(crate) const MAX_CLOCK_SKEW_SECONDS: i64 = 60;
/// The timeout of [`within_timeout`].
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a client from a kubeconfig.
pub async fn connect(kubeconfig: &Path) -> Result<Client> {
    let client = client::connect(kubeconfig, "trireme").await;
    client.map(|client| client.kube()).map_err(Error::api(format!("use {}", kubeconfig.display())))
}

/// Loads the server and credentials of a kubeconfig.
pub async fn config(kubeconfig: &Path) -> Result<Config> {
    let known = client::connect(kubeconfig, "trireme").await;
    known.map(|client| client.config().clone()).map_err(Error::api(format!("use {}", kubeconfig.display())))
}

/// The server and credentials of a kubeconfig that is in no file.
pub async fn config_of(kubeconfig: &pki::Kubeconfig) -> Result<Config> {
    let failed = || Error::api(format!("use the credentials of {}", kubeconfig.user));
    let file = Kubeconfig::from_yaml(&kubeconfig.to_yaml()).map_err(failed())?;
    Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await.map_err(failed())
}

/// The API endpoint in this master's `admin.conf`.
pub fn endpoint(paths: &HostPaths) -> Result<String> {
    server_in(&paths.admin_conf())
}

/// The cluster's CA bundle on this host.
pub fn authority(paths: &HostPaths) -> Result<String> {
    let file = paths.ca_cert();
    std::fs::read_to_string(&file).map_err(Error::file("read", &file))
}

/// The endpoint that a host uses; `None` if its cluster has none.
pub fn shared_endpoint(Setup { cluster, host }: &Setup) -> Result<Option<String>> {
    let url = match host.role() {
        Role::Master => endpoint(&host.paths)?,
        Role::Worker if cluster.masters.is_empty() => server_in(&host.paths.kubelet_conf())?,
        Role::Worker => return Ok(None),
    };
    Ok(Some(url).filter(|url| !is_master_address(url, &cluster.masters)))
}

fn server_in(file: &Path) -> Result<String> {
    let text = fs::read_to_string(file).map_err(Error::file("read", file))?;
    let known = pki::Kubeconfig::parse_cluster(&text).map(|(endpoint, _)| endpoint);
    known.ok_or_else(|| {
        Error::Refused(format!("{} names no cluster: restore it from a backup", file.display()))
    })
}

/// A client without credentials that does not verify the server. Use it only for public information.
pub(crate) fn insecure_client(url: &str) -> Result<Client> {
    let mut config = Config::new(url.parse().map_err(Error::api(format!("call {url}")))?);
    config.accept_invalid_certs = true;
    // Without a list, the client loads the system's CAs, and fails on a host that has none.
    config.root_cert = Some(Vec::new());
    client_from_config(config)
}

/// An anonymous client for the same cluster. Use it only for public information.
pub fn anonymous(mut config: Config) -> Result<Client> {
    config.auth_info = AuthInfo::default();
    client_from_config(config)
}

pub fn client_from_config(config: Config) -> Result<Client> {
    client::Client::new(config, "trireme").map(|client| client.kube()).map_err(Error::api("set up a client"))
}

/// Creates a client from a kubeconfig, but for the API server at `url`.
pub async fn connect_to(kubeconfig: &Path, url: &str) -> Result<Client> {
    client_from_config(with_server(config(kubeconfig).await?, url)?)
}

/// The same credentials, for the API server at `url`.
pub fn with_server(mut config: Config, url: &str) -> Result<Config> {
    config.cluster_url = url.parse().map_err(Error::api(format!("call {url}")))?;
    Ok(config)
}

/// An administrator's client for this master's own API server, because the endpoint may be what has failed. A witness
/// has only the endpoint.
pub async fn connect_locally(host: &Host) -> Result<Client> {
    let admin = host.paths.admin_conf();
    if host.is_witness() {
        connect(&admin).await
    } else {
        connect_to(&admin, &url(host.address, API_PORT)).await
    }
}

/// A client with a master's or a worker's own credentials.
pub async fn connect_as_agent(host: &Host) -> Result<Client> {
    match host.role() {
        Role::Master => connect_locally(host).await,
        Role::Worker => connect(&host.paths.kubelet_conf()).await,
    }
}

/// The seconds by which this host's clock is ahead of an API server's, according to the `Date` header.
pub(crate) async fn clock_skew(client: &Client) -> Option<i64> {
    let request = http::Request::get("/version").body(Body::empty()).ok()?;
    let answer = client.send(request).await.ok()?;
    let date = answer.headers().get(http::header::DATE)?.to_str().ok()?;
    seconds_ahead(date, Timestamp::now())
}

pub(super) fn seconds_ahead(date: &str, now: Timestamp) -> Option<i64> {
    let theirs = rfc2822::parse(date).ok()?;
    Some(now.as_second() - theirs.timestamp().as_second())
}

/// Limits the time of requests, which hang while the store has no quorum.
pub async fn within_timeout<T>(requests: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(REQUEST_TIMEOUT, requests).await.map_err(Error::api("reach the API"))?
}

/// Waits until an API server is ready. `hint` is the advice on a timeout.
pub async fn wait_until_ready(
    kubeconfig: &Path,
    url: &str,
    hint: &str,
    progress: &mut StepProgress,
) -> Result<()> {
    let client = connect_to(kubeconfig, url).await?;
    wait(&format!("the API at {url} to become ready"), hint, progress, async || is_serving(&client).await)
        .await
}

/// Whether an API server is ready; if not, why.
pub async fn is_serving(client: &Client) -> std::result::Result<(), String> {
    let request = http::Request::get("/readyz").body(Vec::new()).map_err(|error| error.to_string())?;
    let answer = client.request_text(request).await;
    answer.map(drop).map_err(|error| client::RequestError::from(error).to_string())
}

/// Creates the objects of a manifest, or merge-patches those that exist.
pub async fn apply(client: &Client, manifest: &str) -> Result<()> {
    write_manifest(client, manifest, true).await
}

/// As [`apply`], but leaves an object alone if it exists.
pub async fn create_missing(client: &Client, manifest: &str) -> Result<()> {
    write_manifest(client, manifest, false).await
}

async fn write_manifest(client: &Client, manifest: &str, may_update: bool) -> Result<()> {
    for document in manifest.split("\n---\n") {
        let value: Value =
            serde_saphyr::from_str(document).map_err(Error::api("parse a built-in manifest"))?;
        let object: DynamicObject =
            serde_json::from_value(value).map_err(Error::api("parse a built-in manifest"))?;
        apply_one(client, &object, may_update).await?;
    }
    Ok(())
}

async fn apply_one(client: &Client, object: &DynamicObject, may_update: bool) -> Result<()> {
    let name = object.metadata.name.clone().unwrap_or_default();
    let types = object.types.clone().unwrap_or_default();
    let kind = GroupVersionKind::try_from(&types).map_err(Error::api(format!("parse the kind of {name}")))?;
    let action = format!("create {} {name}", types.kind);
    let (resource, capabilities) = pinned_kind(client, &kind).await.map_err(Error::api(action.clone()))?;
    let api: Api<DynamicObject> = match (capabilities.scope, &object.metadata.namespace) {
        (Scope::Namespaced, Some(namespace)) => Api::namespaced_with(client.clone(), namespace, &resource),
        _ => Api::all_with(client.clone(), &resource),
    };
    match api.create(&PostParams::default(), object).await {
        Err(kube::Error::Api(status)) if status.is_already_exists() && !may_update => Ok(()),
        Err(kube::Error::Api(status)) if status.is_already_exists() => {
            api.patch(&name, &PatchParams::default(), &Patch::Merge(object))
                .await
                .map_err(Error::api(action))?;
            Ok(())
        }
        made => made.map(drop).map_err(Error::api(action)),
    }
}
