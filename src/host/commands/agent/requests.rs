//! Takes the requests of `trireme change` to this host.

use std::{fs, pin::pin};

use cluster::requests::{CONFIG_MAP, Request};
use futures::TryStreamExt;
use host_base::{Error, Result};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client, runtime::watcher::watch_object};
use machine::converge::Lock;

use crate::{change::request_file, launch::local_state};

/// Watches for requests until the API fails, or until one must wait for another command. The next call finds it again.
pub(super) async fn watch(client: &Client, host: &str) -> Result<()> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), "kube-system");
    let mut versions = pin!(watch_object(maps, CONFIG_MAP));
    // Other loops log an API that does not answer.
    while let Ok(Some(map)) = versions.try_next().await {
        let Some(request) = map.and_then(|map| Request::due(&map, host, Timestamp::now())) else {
            continue;
        };
        let text = serde_json::json!(request).to_string();
        let file = request_file();
        // A request that restarts the agent is still there afterwards.
        if fs::read_to_string(&file).is_ok_and(|last| last == text) {
            continue;
        }
        let Some(lock) = Lock::try_take()? else { break };
        fs::write(&file, text).map_err(Error::file("write", &file))?;
        local_state::start_command(&lock, &["change", "--answer"])
            .inspect_err(|_| drop(fs::remove_file(file)))?;
    }
    Ok(())
}
