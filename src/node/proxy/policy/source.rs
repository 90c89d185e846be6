//! The source of pods for policies: the API server's view `podaddresses`, or else whole pods.
//!
//! Each request chooses anew, because the API servers behind one endpoint differ during an upgrade. Both sources have
//! the same resourceVersions, so a watch of one continues a list of the other.

use axum::http::{Request, Response, StatusCode};
use kube::{Api, Client, client::Body};
use meta::rules::hosts::{NETWORK_GROUP, POD_ADDRESSES};
use tower::BoxError;

use super::Pod;

/// The pods of all namespaces, for lists and watches.
pub(super) fn pods(client: Client) -> Api<Pod> {
    Api::all(Client::new(tower::service_fn(move |request| send(client.clone(), request)), "default"))
}

async fn send(client: Client, whole: Request<Body>) -> Result<Response<Body>, BoxError> {
    let query = whole.uri().query().unwrap_or_default();
    let mut reduced =
        Request::get(format!("/apis/{NETWORK_GROUP}/v1/{POD_ADDRESSES}?{query}")).body(Body::empty())?;
    reduced.extensions_mut().clone_from(whole.extensions());
    let response = client.send(reduced).await?;
    if matches!(response.status(), StatusCode::FORBIDDEN | StatusCode::NOT_FOUND) {
        return Ok(client.send(whole).await?);
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use kube::api::ListParams;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn whole_pods_are_requested_only_without_the_view() {
        let view = "/apis/networking.trireme.io/v1/podaddresses?&limit=5";
        let whole = "/api/v1/pods?&limit=5";
        for (code, expect) in [(200, Some(view)), (403, Some(whole)), (404, Some(whole)), (503, None)] {
            let server = tower::service_fn(move |request: Request<Body>| async move {
                let uri = request.uri().to_string();
                let list = json!({"metadata": {}, "items": [{"metadata": {"name": uri}}]});
                let status: u16 = if uri == view { code } else { 200 };
                Response::builder().status(status).body(Body::from(list.to_string().into_bytes()))
            });
            let list = pods(Client::new(server, "default")).list(&ListParams::default().limit(5)).await;
            assert_eq!(
                list.ok().and_then(|list| list.items[0].metadata.name.clone()).as_deref(),
                expect,
                "{code}"
            );
        }
    }
}
