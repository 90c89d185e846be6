//! A client that posts JSON to the server of a kubeconfig, with its credentials. Used for the audit and
//! authorization webhooks.

use bytes::Bytes;
use http::{Request, Response, header};
use kube::{
    Client, Config,
    client::Body,
    config::{KubeConfigOptions, Kubeconfig, KubeconfigError},
};
use std::{error::Error, path::Path, time::Duration};

/// Time limit of a request.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A remote service.
pub(crate) struct Remote {
    client: Client,
    path: String,
}

impl Remote {
    /// The service that a kubeconfig names.
    pub(crate) async fn open(file: &Path) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let kubeconfig = Kubeconfig::read_from(file).map_err(|error| match error {
            // A snippet of the file may hold a credential.
            KubeconfigError::Parse(error) => error.without_snippet().to_string().into(),
            other => Box::<dyn Error + Send + Sync>::from(other),
        })?;
        let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
        config.default_retry = false;
        // The library takes a proxy from HTTPS_PROXY, and then refuses to connect.
        config.proxy_url = None;
        // The server URL includes the webhook's full path.
        let url = config.cluster_url.clone();
        let path = url.path_and_query().map_or("/", |path| path.as_str()).to_owned();
        let mut parts = url.into_parts();
        parts.path_and_query = Some(http::uri::PathAndQuery::from_static("/"));
        config.cluster_url = parts.try_into()?;
        Ok(Self { client: Client::try_from(config)?, path })
    }

    /// Posts a body once and returns a 2xx response. The error includes whether a retry may help.
    pub(crate) async fn post(&self, body: Bytes) -> Result<Response<Body>, (String, bool)> {
        let request = Request::post(&self.path)
            .header(header::CONTENT_TYPE, "application/json")
            .body(Body::from(body.to_vec()))
            .map_err(|error| (error.to_string(), false))?;
        let answer = match tokio::time::timeout(TIMEOUT, self.client.send(request)).await {
            Ok(answer) => answer.map_err(|error| (error.to_string(), true))?,
            Err(_) => return Err(("the request timed out".into(), true)),
        };
        let status = answer.status();
        let may_help = status.is_server_error() || matches!(status.as_u16(), 408 | 429);
        if status.is_success() {
            Ok(answer)
        } else {
            Err((format!("the webhook returned {status}"), may_help))
        }
    }
}
