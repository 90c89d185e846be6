//! The add-on of `ingress: traefik`. Masters treat it as a file that is older than any of the operator's.

use std::sync::{Arc, LazyLock};

use jiff::Timestamp;

use super::manifest::{Manifest, Object};

/// The add-on's name among the manifest files. No real file can have this name.
pub(crate) const FILE: &str = "ingress: traefik";
/// The add-on's modification time. Raise it with each change of the manifests, so that an upgraded master's version wins.
pub(crate) const MODIFIED: Timestamp = Timestamp::constant(1, 0);
/// The annotation of the Gateway API's own CustomResourceDefinitions, which ours never replace.
pub(crate) const OFFICIAL_DEFINITION: &str = "gateway.networking.k8s.io/bundle-version";

const TEXT: &str = concat!(
    include_str!("../../../../deploy/ingress/traefik.yaml"),
    "---\n",
    include_str!("../../../../deploy/ingress/gateway-api.yaml")
);

pub(crate) static MANIFEST: LazyLock<Arc<Manifest>> =
    LazyLock::new(|| Arc::new(Manifest::parse(TEXT.as_bytes())));

/// Whether an object is a definition. Those stay when the add-on is removed, because their objects are the users'.
pub(crate) fn is_definition(object: &Object) -> bool {
    object.kind.kind == "CustomResourceDefinition"
}

#[cfg(test)]
mod tests {
    use sha2::{Digest, Sha256};

    use super::*;

    #[test]
    fn each_version_of_the_manifests_has_its_own_time() {
        assert_eq!(MANIFEST.errors, [""; 0]);
        let digests: String = MANIFEST.objects.iter().map(|object| object.digest.as_str()).collect();
        let version = (MODIFIED.as_second(), hex::encode(&Sha256::digest(digests)[..4]));
        assert_eq!(version, (1, "85d9fcab".into()), "raise MODIFIED, and put both new values here");
    }
}
