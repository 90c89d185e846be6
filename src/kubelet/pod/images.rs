//! Makes an image available. Keeps true: `IfNotPresent` with a local image contacts nobody. The back-off
//! between pulls is the machine's.

use k8s_openapi::api::core::v1::Pod;

use super::{credentials::Keyring, driver::tell, machine::Failure, namespace, spec};
use crate::{
    context::Context,
    runtime::{RuntimeError, cri},
};

/// What an image needed.
pub enum Got {
    /// It was there already.
    Present(cri::Image),
    /// It was pulled.
    Pulled(cri::Image),
}

/// When to pull, with upstream's default: always for `latest` or no tag.
fn policy<'a>(specified: Option<&'a str>, image: &str) -> &'a str {
    specified.unwrap_or_else(|| api::defaults::pod::pull_policy(image))
}

/// The name with its tag, as the runtime wants it.
fn normalized(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    if last.contains(':') || image.contains('@') { image.to_owned() } else { format!("{image}:latest") }
}

/// The image of a container or volume, pulled if the policy asks for it.
///
/// # Errors
/// `ErrImagePull`, `ErrImageNeverPull` or `ImageInspectError`, with the runtime's own words.
pub async fn ensure(
    context: &Context,
    pod: &Pod,
    reference: &str,
    pull_policy: Option<&str>,
    sandbox: &cri::PodSandboxConfig,
) -> Result<Got, Failure> {
    let image = normalized(reference);
    let failure = |reason: &str, message: String| Failure { reason: reason.into(), message };
    let inspect = |error: RuntimeError| {
        failure("ImageInspectError", format!("Failed to inspect image \"{image}\": {error}"))
    };
    let present = context.runtime.image_status(&image).await.map_err(inspect)?;
    match (policy(pull_policy, &image), present) {
        ("Never" | "IfNotPresent", Some(found)) => return Ok(Got::Present(found)),
        ("Never", None) => {
            let text = format!("Container image \"{image}\" is not present with pull policy of Never");
            return Err(failure("ErrImageNeverPull", text));
        }
        _ => {}
    }
    let known = keyring(context, pod).await.credentials(&image);
    let pulled = pull(context, &image, known, sandbox).await;
    pulled.map_err(|error| failure("ErrImagePull", format!("failed to pull image \"{image}\": {error}")))?;
    let found = context.runtime.image_status(&image).await.map_err(inspect)?;
    let missing = || failure("ErrImagePull", format!("image \"{image}\" is not there after its pull"));
    found.map(Got::Pulled).ok_or_else(missing)
}

/// Pulls with each of the credentials in turn until one is let in; without any, as nobody.
async fn pull(
    context: &Context,
    image: &str,
    known: Vec<cri::AuthConfig>,
    sandbox: &cri::PodSandboxConfig,
) -> Result<(), String> {
    let tries = if known.is_empty() { vec![None] } else { known.into_iter().map(Some).collect() };
    let mut errors: Vec<String> = Vec::new();
    for auth in tries {
        match context.runtime.pull_image(image, auth, Some(sandbox.clone())).await {
            Ok(_) => return Ok(()),
            Err(error) => errors.push(error.to_string()),
        }
    }
    errors.dedup();
    Err(if errors.len() == 1 { errors.remove(0) } else { format!("[{}]", errors.join(", ")) })
}

/// What the pod's pull secrets know. One that is missing or unreadable does not hide the others.
async fn keyring(context: &Context, pod: &Pod) -> Keyring {
    let mut keyring = Keyring::default();
    let mut missing: Vec<&str> = Vec::new();
    let spec = spec(pod);
    let names = spec.image_pull_secrets.iter().flatten().map(|one| one.name.as_str());
    for name in names.filter(|name| !name.is_empty()) {
        match context.cluster.secret(namespace(pod), name).await {
            Ok(Some(secret)) if keyring.add(&secret) => {}
            _ => missing.push(name),
        }
    }
    if !missing.is_empty() {
        let names = missing.join(", ");
        let text = format!(
            "Unable to retrieve some image pull secrets ({names}); attempting to pull the image may not succeed."
        );
        tell(context, pod, None, true, "FailedToRetrieveImagePullSecret", text);
    }
    keyring
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pull_policies() {
        for (image, expect) in [
            ("web", "Always"),
            ("web:latest", "Always"),
            ("demo.local/web:1", "IfNotPresent"),
            ("host:5000/web", "Always"),
            ("web@sha256:1", "IfNotPresent"),
        ] {
            assert_eq!(policy(None, image), expect, "{image}");
            assert_eq!(policy(Some("Never"), image), "Never", "{image}");
        }
        assert_eq!(normalized("host:5000/web"), "host:5000/web:latest");
    }
}
