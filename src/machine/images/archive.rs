//! An image of one layer as an archive that is both an OCI image layout and input for `docker load`.

use serde_json::{Value, json};
use serve::version::architecture;
use sha2::{Digest, Sha256};

use super::tar::Tar;

/// An image with one layer.
pub(super) struct Image {
    name: String,
    layer: Vec<u8>,
    config: Value,
}

impl Image {
    pub(super) fn new(name: &str, layer: Tar, entrypoint: &[&str], environment: &[&str]) -> Self {
        let layer = layer.finish();
        let mut variables = vec!["PATH=/usr/sbin:/usr/bin:/sbin:/bin"];
        variables.extend(environment);
        let config = json!({
            "architecture": architecture(),
            "os": "linux",
            "config": { "Entrypoint": entrypoint, "Env": variables, "WorkingDir": "/" },
            "rootfs": { "type": "layers", "diff_ids": [digest(&layer)] },
        });
        Self { name: name.into(), layer, config }
    }

    /// The archive's bytes.
    pub(super) fn archive(&self) -> Vec<u8> {
        let config = self.config.to_string().into_bytes();
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": descriptor("application/vnd.oci.image.config.v1+json", &config),
            "layers": [descriptor("application/vnd.oci.image.layer.v1.tar", &self.layer)],
        })
        .to_string()
        .into_bytes();
        let mut entry = descriptor("application/vnd.oci.image.manifest.v1+json", &manifest);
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
            json!([{ "Config": path(&config), "RepoTags": [self.name], "Layers": [path(&self.layer)] }]);
        tar.file("manifest.json", 0o644, docker.to_string().as_bytes());
        tar.folder("blobs", 0o755);
        tar.folder("blobs/sha256", 0o755);
        for blob in [&config, &manifest, &self.layer] {
            tar.file(&path(blob), 0o644, blob);
        }
        tar.finish()
    }
}

fn descriptor(kind: &str, blob: &[u8]) -> Value {
    json!({ "mediaType": kind, "digest": digest(blob), "size": blob.len() })
}

fn path(blob: &[u8]) -> String {
    format!("blobs/{}", digest(blob).replace(':', "/"))
}

fn digest(blob: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(blob)))
}
