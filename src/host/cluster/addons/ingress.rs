//! The add-on of `ingress: traefik`. Masters treat it as a file that is older than any of the operator's.

use std::sync::{Arc, LazyLock};

use host_config::settings::Hardening;
use jiff::Timestamp;

use super::manifest::{Manifest, Object};

/// The add-on's name among the manifest files. No real file can have this name.
pub const FILE: &str = "ingress: traefik";
/// The add-on's modification time in seconds, with Traefik on all nodes. On trusted nodes it is one later, so that this
/// placement wins while masters differ. Raise it by two with each change of the manifests, so that an upgraded master wins.
const MODIFIED: i64 = 7;
/// The selector of the workers that may run Traefik.
pub const TRUSTED_WORKERS: &str = "node-restriction.kubernetes.io/ingress=true";
/// The annotation of the Gateway API's own CustomResourceDefinitions, which ours never replace.
pub const OFFICIAL_DEFINITION: &str = "gateway.networking.k8s.io/bundle-version";

const TEXT: &str = concat!(
    include_str!("../../../../deploy/ingress/traefik.yaml"),
    "---\n",
    include_str!("../../../../deploy/ingress/gateway-api.yaml")
);

pub static MANIFEST: LazyLock<Arc<Manifest>> = LazyLock::new(|| Arc::new(Manifest::parse(TEXT.as_bytes())));

/// The manifest without the DaemonSet's affinity and tolerations.
static ON_ALL_NODES: LazyLock<Arc<Manifest>> = LazyLock::new(|| {
    let (head, rest) = TEXT.split_once("      affinity:").unwrap_or_default();
    let tail = &rest[rest.find("      serviceAccountName:").unwrap_or_default()..];
    Arc::new(Manifest::parse([head, tail].concat().as_bytes()))
});

/// The add-on's modification time and objects in a cluster.
pub fn version(hardening: Hardening) -> (Timestamp, Arc<Manifest>) {
    if hardening == Hardening::None {
        (Timestamp::constant(MODIFIED, 0), ON_ALL_NODES.clone())
    } else {
        (Timestamp::constant(MODIFIED + 1, 0), MANIFEST.clone())
    }
}

/// Whether an object is a definition. Those stay when the add-on is removed, because their objects are the users'.
pub fn is_definition(object: &Object) -> bool {
    object.kind.kind == "CustomResourceDefinition"
}

#[cfg(test)]
mod tests {
    use sha2::{Digest, Sha256};

    use super::*;

    #[test]
    fn each_version_of_the_manifests_has_its_own_time() {
        let versions = [Hardening::None, Hardening::Default].map(|hardening| {
            let (modified, manifest) = version(hardening);
            assert_eq!(manifest.errors, [""; 0]);
            let digests: String = manifest.objects.iter().map(|object| object.digest.as_str()).collect();
            format!("{} {}", modified.as_second(), hex::encode(&Sha256::digest(digests)[..4]))
        });
        assert_eq!(versions, ["7 41a6f503", "8 16cc2f5f"], "raise MODIFIED, and put the new values here");
    }
}
