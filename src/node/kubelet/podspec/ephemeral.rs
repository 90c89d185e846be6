//! Ephemeral containers, which `kubectl debug` adds to a running pod. They start once and affect neither the pod's
//! phase nor its readiness.

use k8s_openapi::api::core::v1::{Container, EphemeralContainer, PodSpec};

pub(crate) fn all(spec: &PodSpec) -> &[EphemeralContainer] {
    spec.ephemeral_containers.as_deref().unwrap_or_default()
}

/// Converts an ephemeral container to a regular one, without the fields that the API server forbids.
pub(crate) fn to_container(of: &EphemeralContainer) -> Container {
    let of = of.clone();
    Container {
        args: of.args,
        command: of.command,
        env: of.env,
        env_from: of.env_from,
        image: of.image,
        image_pull_policy: of.image_pull_policy,
        name: of.name,
        security_context: of.security_context,
        stdin: of.stdin,
        stdin_once: of.stdin_once,
        termination_message_path: of.termination_message_path,
        termination_message_policy: of.termination_message_policy,
        tty: of.tty,
        volume_devices: of.volume_devices,
        volume_mounts: of.volume_mounts,
        working_dir: of.working_dir,
        ..Container::default()
    }
}

/// The `targetContainerName` of an ephemeral container, if it has one.
pub(crate) fn target<'a>(spec: &'a PodSpec, name: &str) -> Option<&'a str> {
    let one = all(spec).iter().find(|one| one.name == name);
    one.and_then(|one| one.target_container_name.as_deref()).filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn target_container_is_resolved() {
        let check = |target: serde_json::Value, expect: Option<&str>| {
            let debugger = json!({"name": "d", "image": "i", "targetContainerName": target});
            let spec = json!({"containers": [{"name": "web"}], "ephemeralContainers": [debugger]});
            let spec: PodSpec = serde_json::from_value(spec).unwrap();
            assert_eq!((super::target(&spec, "d"), super::target(&spec, "web")), (expect, None));
        };
        check(json!(null), None);
        check(json!(""), None);
        check(json!("web"), Some("web"));
    }
}
