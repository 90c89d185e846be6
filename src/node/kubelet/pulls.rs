//! Image pulls: their credentials, how many run at once, and which pods may use an image that is already on the node.

mod credentials;
mod providers;
mod queue;
mod records;

use std::{io, path::Path, sync::Arc};

use serde::{Deserialize, Serialize};

pub(crate) use credentials::{Credential, Keyring};
pub(crate) use providers::Provider;
use providers::Providers;
pub(crate) use queue::Limits;
use queue::Queue;
pub(crate) use records::{Access, Identity};
use records::{Intent, Records};

/// The prefix of images that come with Trireme's package, such as that of DNS. No registry has them.
pub(crate) const BUNDLED_PREFIX: &str = "trireme.local/";

/// `imagePullCredentialsVerificationPolicy`: for which images on the node a pod must prove that it could pull them.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Policy {
    /// Verify no image.
    NeverVerify,
    /// Verify only the images that the kubelet has pulled.
    #[default]
    NeverVerifyPreloadedImages,
    /// Verify the images that the kubelet has pulled, and preloaded images that are not in the allowlist.
    NeverVerifyAllowlistedImages,
    /// Verify all images.
    AlwaysVerify,
}

/// The kubelet's settings for image pulls.
#[derive(Clone, Debug)]
pub struct Settings {
    pub(crate) limits: Limits,
    pub(crate) policy: Policy,
    /// Repositories; a final `/*` matches all below it.
    pub(crate) allowlist: Vec<String>,
    pub(crate) providers: Vec<Provider>,
}

impl Settings {
    /// Decides which pods may use an image, from the verification policy and the `recorded` pulls. `recorded`
    /// is `None` for an image that the kubelet has not pulled.
    fn access(&self, reference: &str, recorded: Option<Access>) -> Access {
        let is_exempt = match self.policy {
            Policy::NeverVerify => return Access::everyone(),
            Policy::NeverVerifyPreloadedImages => true,
            Policy::NeverVerifyAllowlistedImages => self.is_allowlisted(repository(reference)),
            Policy::AlwaysVerify => false,
        };
        let preloaded = (is_exempt || reference.starts_with(BUNDLED_PREFIX)).then(Access::everyone);
        recorded.or(preloaded).unwrap_or_default()
    }

    fn is_allowlisted(&self, repository: &str) -> bool {
        self.allowlist.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => repository.starts_with(prefix),
            None => repository == pattern,
        })
    }
}

/// An image reference without tag and digest.
pub(crate) fn repository(reference: &str) -> &str {
    let name = reference.split_once('@').map_or(reference, |(name, _)| name);
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(name, _)| name)
}

/// The pulls of one kubelet.
pub struct Pulls {
    settings: Settings,
    pub(crate) queue: Queue,
    pub(crate) providers: Providers,
    records: Arc<Records>,
}

impl Pulls {
    /// The records of earlier pulls are below `root`.
    #[must_use]
    pub fn new(settings: &Settings, root: &Path) -> Self {
        let records = Arc::new(Records::new(root.join("image-pulls")));
        Self {
            settings: settings.clone(),
            queue: Queue::new(settings.limits),
            providers: Providers::new(&settings.providers),
            records,
        }
    }

    /// Which pods may use an image on the node without pulling it.
    pub(crate) fn access(&self, reference: &str, image: &cri::Image) -> Access {
        self.settings.access(reference, self.records.access(image))
    }

    /// Whether the kubelet has completed a pull of this image. The record of an interrupted pull is only a guess.
    pub(crate) fn has_pulled(&self, image: &cri::Image) -> bool {
        self.records.access(image).is_some_and(|access| access != Access::default())
    }

    /// Records that a pull begins. `present` is the image that the reference names now.
    pub(crate) async fn begin(&self, reference: &str, present: Option<&cri::Image>) -> io::Result<Intent> {
        let intent = Intent::new(reference, present);
        self.write(move |records| records.begin(&intent).map(|()| intent)).await
    }

    /// Records the end of a pull: the image ID and the access to grant, unless the pull failed.
    pub(crate) async fn finish(&self, intent: Intent, pulled: Option<(String, Access)>) -> io::Result<()> {
        self.write(move |records| records.finish(&intent, pulled)).await
    }

    /// Deletes the records of images that are not among these.
    pub(crate) async fn prune(&self, images: Vec<cri::Image>) -> io::Result<()> {
        self.write(move |records| records.prune(&images, std::time::SystemTime::now())).await
    }

    /// Runs a write on a blocking thread, because its `fsync` can be slow while pulls keep the disk busy.
    async fn write<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Records) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let records = self.records.clone();
        tokio::task::spawn_blocking(move || work(&records)).await.map_err(io::Error::other)?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_policy_decides_who_may_use_an_image() {
        let references = ["r.io/team/a:1", "r.io:5000/b@sha256:1", "r.io/teams:1", "trireme.local/dns:1"];
        for (policy, preloaded, pulled) in [
            (Policy::NeverVerify, [true; 4], true),
            (Policy::NeverVerifyPreloadedImages, [true; 4], false),
            (Policy::NeverVerifyAllowlistedImages, [true, true, false, true], false),
            (Policy::AlwaysVerify, [false, false, false, true], false),
        ] {
            let allowlist = vec!["r.io/team/*".into(), "r.io:5000/b".into()];
            let settings = Settings {
                limits: Limits { parallel: None, qps: 0, burst: 0 },
                policy,
                allowlist,
                providers: Vec::new(),
            };
            let open = |recorded: Option<Access>| {
                references.map(|reference| settings.access(reference, recorded.clone()).allows(&[]))
            };
            assert_eq!(open(None), preloaded, "{policy:?}");
            assert_eq!(open(Some(Access::default())), [pulled; 4], "{policy:?}");
            assert_eq!(open(Some(Access::everyone())), [true; 4], "{policy:?}");
        }
    }
}
