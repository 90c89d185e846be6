//! The Events of a kubelet, as an API server on the loopback interface receives them.

use std::sync::Arc;

use axum::{Json, Router, http::StatusCode, routing::post};
use client::{Client, Recorder};
use k8s_openapi::api::core::v1::Event;
use kubelet::context::Context;
use parking_lot::Mutex;
use tokio::{net::TcpListener, task::JoinSet};

pub(crate) struct Events {
    all: Arc<Mutex<Vec<Event>>>,
    _tasks: JoinSet<()>,
}

impl Events {
    /// Captures the Events of a context that is not shared yet. Patches get a 404, so a repeated Event is created
    /// again.
    pub(crate) async fn of(context: &mut Arc<Context>) -> Self {
        let all = Arc::new(Mutex::new(Vec::new()));
        let kept = all.clone();
        let create = move |Json(event): Json<Event>| {
            kept.lock().push(event.clone());
            std::future::ready((StatusCode::CREATED, Json(event)))
        };
        let routes = Router::new().route("/api/v1/namespaces/default/events", post(create));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config =
            kube::Config::new(format!("http://{}", listener.local_addr().unwrap()).parse().unwrap());
        // The test machine may have no CA certificates.
        config.root_cert = Some(Vec::new());
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { axum::serve(listener, routes).await.unwrap() });
        let recorder = Recorder::new(&Client::new(config, "kubelet").unwrap(), "kubelet", "t1", &mut tasks);
        Arc::get_mut(context).unwrap().recorder = recorder;
        Self { all, _tasks: tasks }
    }

    /// Object name and message of the warnings with this reason, the oldest first.
    pub(crate) fn warnings(&self, reason: &str) -> Vec<(String, String)> {
        let mut all = self.all.lock().clone();
        all.retain(|one| one.type_.as_deref() == Some("Warning") && one.reason.as_deref() == Some(reason));
        all.into_iter().map(|one| (one.involved_object.name.unwrap(), one.message.unwrap())).collect()
    }
}
