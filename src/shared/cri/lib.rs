//! The container runtime interface (`runtime.v1`): messages and gRPC clients, generated from `cri.proto`. The
//! kubelet runs pods with them, and the commands that set up and reset a host query the runtime.
//! Both record their writes of images in the [`Journal`].

#[expect(missing_docs, clippy::all, clippy::pedantic, reason = "generated code")]
mod generated {
    tonic::include_proto!("runtime.v1");
}

mod journal;

pub use generated::*;
pub use journal::{Entry, Journal};

impl StatusResponse {
    /// The runtime's configuration, which containerd and cri-dockerd include in a verbose status response.
    /// Null if the response has none.
    #[must_use]
    pub fn config(&self) -> serde_json::Value {
        self.info.get("config").and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// The pause image named in the runtime's configuration. containerd 2 does not name it there; it marks
    /// the image as pinned instead.
    #[must_use]
    pub fn sandbox_image(&self) -> Option<String> {
        self.config()["sandboxImage"].as_str().filter(|image| !image.is_empty()).map(str::to_owned)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_image_is_read_from_a_verbose_status() {
        for (config, expect) in [
            (r#"{"sandboxImage":"registry.k8s.io/pause:3.10"}"#, Some("registry.k8s.io/pause:3.10")),
            (r#"{"sandboxImage":""}"#, None),
            ("{}", None),
            ("", None),
        ] {
            let info = [("config".to_owned(), config.to_owned())].into();
            assert_eq!(StatusResponse { info, ..Default::default() }.sandbox_image().as_deref(), expect);
        }
    }
}
