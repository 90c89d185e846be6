//! Looks after the disk of the local volumes, and publishes in the Node's annotations what it can hold.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kube::{
    Api,
    api::{Patch, PatchParams},
};
use meta::{
    quantity::Quantity,
    rules::{
        local_volume::{Disk, SPACE, UNSIZED},
        storage::annotation,
    },
};
use serde_json::{Value, json};
use volume_node::{Result, Space};

use crate::{Error, context::Context, os::blocking};

const INTERVAL: Duration = Duration::from_secs(10);
/// The interval at which images are adjusted while their use changes.
const BUSY_INTERVAL: Duration = Duration::from_secs(2);
/// The longest wait for a removal. One that takes longer goes on in the background.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs until dropped.
pub(crate) async fn run(context: &Context, kube: &kube::Client) {
    let disk = async {
        loop {
            tokio::time::sleep(INTERVAL).await;
            tidy(context).await;
            publish(context, kube).await;
        }
    };
    tokio::join!(disk, adjust_images(context));
}

/// A loop of its own, because pods that need space must not wait for a removal or for the API server.
async fn adjust_images(context: &Context) {
    loop {
        let adjusted = on_disk(context, ("adjust", REMOVAL_TIMEOUT), Space::adjust).await;
        let is_busy = adjusted.unwrap_or(true);
        tokio::time::sleep(if is_busy { BUSY_INTERVAL } else { INTERVAL }).await;
    }
}

/// Empties the trash as far as needed, and unmounts the images that nothing uses.
pub(crate) async fn tidy(context: &Context) {
    if let Err(error) = on_disk(context, ("tidy", REMOVAL_TIMEOUT), Space::tidy).await.flatten() {
        tracing::warn!(error = error.chain(), "cannot clean up the local volumes");
    }
}

/// Updates the Node's annotations if they are out of date.
pub(crate) async fn publish(context: &Context, kube: &kube::Client) {
    let Ok(found) = on_disk(context, ("space", blocking::OPTIONAL_TIMEOUT), Space::offer).await else {
        return;
    };
    let Some(annotations) = context.node().and_then(|node| changes(&node, found)) else { return };
    let patch = Patch::Merge(json!({"metadata": {"annotations": annotations}}));
    match Api::<Node>::all(kube.clone()).patch(&context.config.node, &PatchParams::default(), &patch).await {
        Ok(node) => context.set_node(node.into()),
        Err(error) => tracing::warn!(
            error = Error::api("annotate this node")(error).chain(),
            "the space for local volumes is not published"
        ),
    }
}

async fn on_disk<T: Send + 'static>(
    context: &Context,
    purpose: (&'static str, Duration),
    work: fn(&Space) -> T,
) -> Result<T> {
    context.config.volume_space().on_folder(String::new(), purpose, move |space, _| Ok(work(space))).await
}

/// The annotations to set for the space that was `found`, or for the reason why there is none. A little less is
/// published, so that the usual changes of the disk cause no writes.
fn changes(node: &Node, found: std::result::Result<u64, &str>) -> Option<Value> {
    let bytes = match found {
        Ok(bytes) => bytes,
        Err(why) => {
            return (annotation(&node.metadata, UNSIZED) != Some(why))
                .then(|| json!({SPACE: null, UNSIZED: why}));
        }
    };
    let mebibytes = |bytes: u64| bytes >> 20 << 20;
    let is_current =
        Disk::of(node).space.is_some_and(|known| (mebibytes(bytes - bytes / 16)..=bytes).contains(&known));
    let space = Quantity::from_bytes(mebibytes(bytes - bytes / 32).cast_signed());
    (!is_current).then(|| json!({SPACE: space.to_string(), UNSIZED: null}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_published_space_is_never_too_large_and_changes_seldom() {
        let check = |annotations: Value, found: std::result::Result<u64, &str>| {
            let node = serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
            changes(&node, found.map(|mebibytes| mebibytes << 20))
        };
        assert_eq!(check(json!({UNSIZED: "x"}), Ok(3200)), Some(json!({SPACE: "3100Mi", UNSIZED: null})));
        for (found, is_written) in [(3099, true), (3100, false), (3300, false), (3400, true)] {
            assert_eq!(check(json!({SPACE: "3100Mi"}), Ok(found)).is_some(), is_written, "{found}");
        }
        assert_eq!(check(json!({SPACE: "0"}), Ok(0)), None);
        assert_eq!(check(json!({SPACE: "1Gi"}), Err("x")), Some(json!({SPACE: null, UNSIZED: "x"})));
        assert_eq!(check(json!({UNSIZED: "x"}), Err("x")), None);
    }
}
