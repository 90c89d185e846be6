//! An image of one layer as an archive that is both an OCI image layout and input for `docker load`.

use serde_json::{Value, json};
use serve::version::architecture;
use sha2::{Digest, Sha256};

use super::tar::Tar;

/// An image with one layer.
pub(super) struct Image {
    name: String,
    layer: Blob,
    config: Value,
}

impl Image {
    pub(super) fn new(name: &str, layer: Tar, entrypoint: &[&str], environment: &[&str]) -> Self {
        let layer = Blob::new(layer.finish());
        let mut variables = vec!["PATH=/usr/sbin:/usr/bin:/sbin:/bin"];
        variables.extend(environment);
        let config = json!({
            "architecture": architecture(),
            "os": "linux",
            "config": { "Entrypoint": entrypoint, "Env": variables, "WorkingDir": "/" },
            "rootfs": { "type": "layers", "diff_ids": [layer.digest] },
        });
        Self { name: name.into(), layer, config }
    }

    /// The archive's bytes.
    pub(super) fn archive(&self) -> Vec<u8> {
        let config = Blob::new(self.config.to_string());
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": config.descriptor("application/vnd.oci.image.config.v1+json"),
            "layers": [self.layer.descriptor("application/vnd.oci.image.layer.v1.tar")],
        });
        let manifest = Blob::new(manifest.to_string());
        let mut entry = manifest.descriptor("application/vnd.oci.image.manifest.v1+json");
        entry["annotations"] = json!({
            "io.containerd.image.name": self.name,
            "org.opencontainers.image.ref.name": self.name.rsplit(':').next(),
        });
        entry["platform"] = json!({ "architecture": architecture(), "os": "linux" });
        let index = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.index.v1+json",
            "manifests": [entry],
        });
        let mut tar = Tar::default();
        tar.file("oci-layout", 0o644, br#"{"imageLayoutVersion":"1.0.0"}"#);
        tar.file("index.json", 0o644, index.to_string().as_bytes());
        // Docker before 25 reads only this file.
        let docker =
            json!([{ "Config": config.path(), "RepoTags": [self.name], "Layers": [self.layer.path()] }]);
        tar.file("manifest.json", 0o644, docker.to_string().as_bytes());
        tar.folder("blobs", 0o755);
        tar.folder("blobs/sha256", 0o755);
        for blob in [&config, &manifest, &self.layer] {
            tar.file(&blob.path(), 0o644, &blob.bytes);
        }
        tar.finish()
    }
}

/// A file that is named by its digest.
struct Blob {
    bytes: Vec<u8>,
    digest: String,
}

impl Blob {
    fn new(bytes: impl Into<Vec<u8>>) -> Self {
        let bytes = bytes.into();
        Self { digest: format!("sha256:{}", hex::encode(Sha256::digest(&bytes))), bytes }
    }

    fn descriptor(&self, kind: &str) -> Value {
        json!({ "mediaType": kind, "digest": self.digest, "size": self.bytes.len() })
    }

    fn path(&self) -> String {
        format!("blobs/{}", self.digest.replace(':', "/"))
    }
}
