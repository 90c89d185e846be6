//! Requests to a kubelet about the directory of a local volume.

use http::Method;
use kube::Client;

use crate::{Error, Result};

/// The state of a local volume's directory.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Directory {
    Present,
    /// The volume was deleted, and its node still keeps the data.
    Kept,
    Missing,
    /// Its disk is not mounted.
    NotMounted,
}

pub(crate) async fn directory(client: &Client, node: &str, volume: &str) -> Result<Directory> {
    request(client, Method::GET, node, volume).await
}

/// As [`directory`], but has the node take back the data that it keeps.
pub(crate) async fn take_back(client: &Client, node: &str, volume: &str) -> Result<Directory> {
    match directory(client, node, volume).await? {
        Directory::Kept => request(client, Method::PUT, node, volume).await,
        other => Ok(other),
    }
}

async fn request(client: &Client, method: Method, node: &str, volume: &str) -> Result<Directory> {
    let path = format!("/api/v1/nodes/{node}/proxy/local-volumes/{volume}");
    let request = http::Request::builder().method(method).uri(path).body(Vec::new());
    match client.request_text(request.map_err(Error::api("build a request"))?).await {
        Ok(_) => Ok(Directory::Present),
        Err(kube::Error::Api(status)) if status.code == 410 => Ok(Directory::Kept),
        // An unknown node and another kubelet answer 404 too.
        Err(kube::Error::Api(status)) if status.code == 404 && status.message.contains("is missing") => {
            Ok(Directory::Missing)
        }
        Err(kube::Error::Api(status)) if status.code == 503 && status.message.contains("not mounted") => {
            Ok(Directory::NotMounted)
        }
        Err(error) => Err(Error::api("ask the kubelet")(error)),
    }
}
