//! ImageLocality: prefers nodes that already have the pod's images.

use std::collections::BTreeMap;

use super::interface::{Context, MAX_SCORE, Plugin};
use crate::snapshot::NodeInfo;

/// Total image size, in bytes, below which a node scores 0. [`MAX_PER_CONTAINER`] caps the size that counts.
const MIN_IMAGE_BYTES: i64 = 23 << 20;
const MAX_PER_CONTAINER: i64 = 1000 << 20;

struct Images {
    /// Fraction of nodes that have each image, in thousandths. It scales the score, so that an image on few
    /// nodes does not draw all pods to them.
    spread: BTreeMap<String, i64>,
    containers: i64,
}

/// The image name as node statuses list it: with a tag or a digest.
fn full_name(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    if last.contains([':', '@']) { image.to_owned() } else { format!("{image}:latest") }
}

pub(super) fn prepare<'a>(context: &Context<'a>) -> Option<Box<dyn Plugin + 'a>> {
    let spec = context.pod.spec();
    let all = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let names: Vec<String> = all.filter_map(|c| c.image.as_deref()).map(full_name).collect();
    let topology = context.snapshot.topology();
    let total = i64::try_from(topology.nodes()).unwrap_or(i64::MAX).max(1);
    let share = |name: &String| topology.nodes_with_image(name) * 1000 / total;
    let spread: BTreeMap<String, i64> =
        names.iter().map(|n| (n.clone(), share(n))).filter(|(_, s)| *s > 0).collect();
    let containers = i64::try_from(names.len()).unwrap_or(1);
    (!spread.is_empty()).then(|| Box::new(Images { spread, containers }) as Box<dyn Plugin>)
}

impl Plugin for Images {
    fn prescore(&mut self, _nodes: &[&NodeInfo]) -> bool {
        true
    }

    fn score(&self, node: &NodeInfo) -> i64 {
        let size = |(name, share): (&String, &i64)| {
            node.images.get(name.as_str()).map_or(0, |size| (size / 1000).saturating_mul(*share))
        };
        let sum = self.spread.iter().map(size).fold(0, i64::saturating_add);
        let max = MAX_PER_CONTAINER * self.containers;
        MAX_SCORE * (sum.clamp(MIN_IMAGE_BYTES, max) - MIN_IMAGE_BYTES) / (max - MIN_IMAGE_BYTES)
    }
}
