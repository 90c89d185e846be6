//! Garbage collection of images when the disk fills up, the least recently used first. These are never removed: images of
//! containers, running or dead; the pause image; Trireme's own images; with Docker, all that the kubelet has not pulled.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::Duration,
};

use client::EventType;
use tokio::{sync::Mutex, time::Instant};
use volume_node::os::free_bytes;

use crate::{
    context::Context,
    pulls::BUNDLED_PREFIX,
    runtime::{Result, cri, docker, label},
};

/// Interval of the disk usage check.
const GC_INTERVAL: Duration = Duration::from_secs(300);
/// Delay of the first check, so that the Node exists for its events.
const INITIAL_DELAY: Duration = Duration::from_secs(20);
/// A file in the root directory that lists further images to keep, one per line. Not every runtime can pin images.
const PINNED_IMAGES_FILE: &str = "pinned-images";

/// When an image was first seen and last used.
#[derive(Debug, Clone, Copy)]
struct ImageRecord {
    first: Instant,
    used: Option<Instant>,
}

/// The usage history of images, by ID. As upstream, it does not survive a kubelet restart.
#[derive(Debug, Default)]
struct History(BTreeMap<String, ImageRecord>);

impl History {
    /// Records the current images. `names` lists the images in use, by any of their names.
    fn record(&mut self, images: &[cri::Image], names: &BTreeSet<String>, now: Instant) {
        self.0.retain(|id, _| images.iter().any(|image| image.id == *id));
        for image in images {
            let known = self.0.entry(image.id.clone()).or_insert(ImageRecord { first: now, used: None });
            if image.pinned
                || image_names(image).any(|name| names.contains(name) || name.starts_with(BUNDLED_PREFIX))
            {
                known.used = Some(now);
            }
        }
    }

    /// The images that may be removed, least recently used first.
    fn unused<'a>(&self, images: &'a [cri::Image], min_age: Duration, now: Instant) -> Vec<&'a cri::Image> {
        let mut all: Vec<_> = images.iter().filter_map(|one| Some((*self.0.get(&one.id)?, one))).collect();
        all.retain(|(known, _)| known.used != Some(now) && now.duration_since(known.first) >= min_age);
        all.sort_by_key(|(known, _)| (known.used, known.first));
        all.into_iter().map(|(_, image)| image).collect()
    }

    /// Whether an image has been unused for longer than `max_age`.
    fn is_expired(&self, image: &cri::Image, max_age: Option<Duration>, now: Instant) -> bool {
        let age = self.0.get(&image.id).map(|known| now.duration_since(known.used.unwrap_or(known.first)));
        age.zip(max_age).is_some_and(|(age, max_age)| age > max_age)
    }
}

/// All names of an image.
fn image_names(image: &cri::Image) -> impl Iterator<Item = &String> {
    [&image.id].into_iter().chain(&image.repo_tags).chain(&image.repo_digests)
}

/// Image garbage collection of this node.
pub struct ImageGc {
    context: Arc<Context>,
    history: Mutex<History>,
}

impl ImageGc {
    /// Starts with an empty usage history.
    #[must_use]
    pub fn new(context: Arc<Context>) -> Arc<Self> {
        Arc::new(Self { context, history: Mutex::default() })
    }

    /// Runs image garbage collection until dropped.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut period = tokio::time::interval_at(Instant::now() + INITIAL_DELAY, GC_INTERVAL);
        loop {
            period.tick().await;
            if let Err(error) = self.collect().await {
                tracing::warn!(%error, "image garbage collection failed");
            }
        }
    }

    /// Removes unused images if the disk is fuller than the high threshold.
    ///
    /// # Errors
    /// When the runtime cannot be queried.
    pub async fn collect(&self) -> Result<()> {
        let context = &self.context;
        let place = context.runtime.image_fs().await?.into_iter().find_map(|one| one.fs_id);
        let Some((free, total)) = place.and_then(|place| free_bytes(Path::new(&place.mountpoint))) else {
            return Ok(());
        };
        let excess = context.config.image_limits.bytes_to_free(free, total);
        let freed = self.free(excess).await?;
        if freed < excess {
            report_shortfall(context, free, total, freed);
        }
        Ok(())
    }

    /// Removes all unused images.
    ///
    /// # Errors
    /// When the runtime cannot be queried.
    pub async fn remove_unused(&self) -> Result<()> {
        self.free(u64::MAX).await.map(drop)
    }

    /// Removes unused images until `excess` bytes are freed, and those beyond `imageMaximumGCAge`.
    /// Returns the freed bytes.
    async fn free(&self, excess: u64) -> Result<u64> {
        let (runtime, now) = (&self.context.runtime, Instant::now());
        let mut history = self.history.lock().await;
        let images = runtime.list_images().await?;
        if let Err(error) = self.context.pulls.prune(images.clone()).await {
            tracing::warn!(%error, "cannot prune the records of image pulls");
        }
        let mut kept = in_use(&self.context).await?;
        if self.context.host.runtime == docker::NAME {
            // Docker's images are shared with the host's users, and one that was built or loaded exists nowhere else.
            kept.extend(
                images
                    .iter()
                    .filter(|image| !self.context.pulls.has_pulled(image))
                    .map(|image| image.id.clone()),
            );
        }
        history.record(&images, &kept, now);
        let mut freed = 0;
        for image in history.unused(&images, self.context.config.image_limits.min_age, now) {
            if freed >= excess && !history.is_expired(image, self.context.config.image_max_age, now) {
                continue;
            }
            tracing::info!(image = image.id, tags = ?image.repo_tags, size = image.size, "removing an unused image");
            match runtime.remove_image(&image.id).await {
                Ok(()) => freed += image.size,
                Err(error) => tracing::warn!(image = image.id, %error, "cannot remove the image"),
            }
        }
        Ok(freed)
    }
}

/// The images to keep: those of containers, the pause image and the pinned ones, by name or ID.
async fn in_use(context: &Context) -> Result<BTreeSet<String>> {
    let containers = context.runtime.list_containers(None).await?;
    let mut names: BTreeSet<String> = containers.into_iter().flat_map(used_by).collect();
    let pinned =
        tokio::fs::read_to_string(context.config.root.join(PINNED_IMAGES_FILE)).await.unwrap_or_default();
    let pause = context.config.pause_image.iter().cloned().chain(context.runtime.sandbox_image().await?);
    for name in pause.chain(pinned.split_whitespace().map(str::to_owned)) {
        // A configured name may lack the registry or the tag that the runtime lists.
        names.extend(context.runtime.image_status(&name).await.ok().flatten().map(|image| image.id));
        names.insert(name);
    }
    Ok(names)
}

/// A container's own image and those of its image volumes.
fn used_by(container: cri::Container) -> Vec<String> {
    let mut names = vec![container.image_ref, container.image.unwrap_or_default().image];
    if let Some(mounted) = container.annotations.get(label::VOLUME_IMAGES) {
        names.extend(mounted.split(',').map(str::to_owned));
    }
    names
}

fn report_shortfall(context: &Context, free: u64, total: u64, freed: u64) {
    let used = total.saturating_sub(free) * 100 / total.max(1);
    let message = format!(
        "Insufficient free disk space on the node's image filesystem ({used}% of {total} bytes used). Deleting unused images \
         freed {freed} bytes, which is not enough: the rest is images in use, logs, volumes or other data."
    );
    tracing::warn!("{message}");
    context.node_event(EventType::Warning, "FreeDiskSpaceFailed", message);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn candidates_are_ranked() {
        let image = |id: &str, tag: &str, pinned| cri::Image {
            id: id.into(),
            repo_tags: vec![tag.into()],
            pinned,
            ..cri::Image::default()
        };
        let old = [image("1", "pause:1", false), image("2", "web:1", false), image("3", "db:1", true)];
        let old = [&old[..], &[image("6", "trireme.local/dns:1", false)]].concat();
        let more = [image("4", "web:2", false), image("5", "web:3", false)];
        let all = [&old[..], &more[..]].concat();
        let begin = Instant::now();
        let at = |minutes: u64| begin + Duration::from_secs(60 * minutes);
        let names = |used: &[&str]| used.iter().map(|name| (*name).to_owned()).collect::<BTreeSet<_>>();
        let mut history = History::default();
        history.record(&old, &names(&["pause:1", "2"]), at(0));
        history.record(&all, &names(&["pause:1", "web:3"]), at(5));
        history.record(&all, &names(&["pause:1"]), at(10));
        let unused = |least: u64, minutes: u64| {
            let found = history.unused(&all, Duration::from_secs(60 * least), at(minutes));
            found.into_iter().map(|image| image.id.as_str()).collect::<Vec<_>>()
        };
        assert_eq!(unused(2, 10), ["4", "2", "5"], "never used, used long ago, used lately");
        assert_eq!(unused(6, 10), ["2"], "the others are too young");
        let expired = |max_age| [&old[1], &more[1]].map(|image| history.is_expired(image, max_age, at(10)));
        assert_eq!([expired(Some(Duration::from_secs(360))), expired(None)], [[true, false], [false, false]]);
    }

    #[test]
    fn image_volumes_are_in_use() {
        let image = cri::ImageSpec { image: "web:1".into(), ..Default::default() };
        let mut container =
            cri::Container { image_ref: "1".into(), image: Some(image), ..Default::default() };
        assert_eq!(used_by(container.clone()), ["1", "web:1"]);
        container.annotations.insert(label::VOLUME_IMAGES.into(), "2,3".into());
        assert_eq!(used_by(container), ["1", "web:1", "2", "3"]);
    }
}
