//! Makes an image available to a pod. An image on the node is used without contacting a registry if the pull policy allows
//! it and the pod has credentials that the image was pulled with. The back-off between pulls is in `machine`.

mod reference;

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;

use super::{events::record_event, machine::Failure};
use crate::{
    context::Context,
    podspec::{namespace, spec},
    pulls::{Access, Credential, Keyring},
    runtime::{RuntimeError, cri},
};

/// How often the pull secrets are requested during an outage of the API server.
const SECRET_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How an image became available.
pub enum Availability {
    /// It was already on the node.
    Present(cri::Image),
    /// It was pulled; the duration excludes the wait for other pulls.
    Pulled(cri::Image, Duration),
}

/// The pull policy, with upstream's default: Always for `latest` or no tag.
fn policy<'a>(specified: Option<&'a str>, image: &str) -> &'a str {
    specified.unwrap_or_else(|| api::schema::defaults::pod::pull_policy(image))
}

/// Returns the image of a container or volume, pulling it if the policy requires that.
///
/// # Errors
/// `ErrImagePull`, `ErrImageNeverPull`, `InvalidImageName` or `ImageInspectError`, with the runtime's message.
pub async fn ensure(
    context: &Context,
    pod: &Pod,
    container: &str,
    reference: &str,
    pull_policy: Option<&str>,
    sandbox: &cri::PodSandboxConfig,
) -> Result<Availability, Failure> {
    let report = |event: &str, failure: Failure| {
        record_event(context, pod, Some(container), true, event, failure.message.clone());
        failure
    };
    let image = reference::normalized(reference);
    let image = image.map_err(|why| report("InspectFailed", Failure::new("InvalidImageName", why)))?;
    let (policy, present) = (policy(pull_policy, &image), inspect(context, &image).await?);
    let cached = present.as_ref().filter(|_| policy != "Always");
    let cached = cached.map(|found| (found, context.pulls.access(&image, found)));
    let (keys, is_api_away) = match &cached {
        Some((_, access)) if access.allows(&[]) => (Keyring::default(), false),
        _ => keyring(context, pod).await,
    };
    let mut credentials = keys.credentials(&image);
    let identities: Vec<_> = credentials.iter().filter_map(|one| one.identity.clone()).collect();
    if let Some((found, _)) = cached.filter(|(_, access)| access.allows(&identities)) {
        return Ok(Availability::Present(found.clone()));
    }
    // The message does not reveal whether another tenant's image is on the node.
    if policy == "Never" {
        let text = format!("Container image \"{reference}\" is not present with pull policy of Never");
        return Err(report("ErrImageNeverPull", Failure::new("ErrImageNeverPull", text)));
    }
    record_event(context, pod, Some(container), false, "Pulling", format!("Pulling image \"{reference}\""));
    credentials.extend(Keyring::from_node_file(&context.config.root.join("config.json")).credentials(&image));
    let (provided, failures) = context.pulls.providers.credentials(&image).await;
    credentials.extend(provided);
    for why in failures {
        record_event(context, pod, Some(container), true, "FailedToRetrieveImagePullSecret", why);
    }
    let slot = context.pulls.queue.admit().await;
    let begun = Instant::now();
    let pulled = pull_and_record(context, &image, present.as_ref(), credentials, sandbox).await;
    drop(slot);
    match pulled {
        Ok(pulled) => Ok(Availability::Pulled(pulled, begun.elapsed())),
        Err(failure) if is_api_away => {
            // Another pull without the pod's credentials would only load the registry.
            while keyring(context, pod).await.1 {
                tokio::time::sleep(SECRET_RETRY_INTERVAL).await;
            }
            Err(Failure { is_outage: true, ..failure })
        }
        Err(failure) => {
            let is_outage = matches!(context.runtime.version().await, Err(RuntimeError::Unavailable { .. }));
            Err(Failure { is_outage, ..failure })
        }
    }
}

async fn inspect(context: &Context, image: &str) -> Result<Option<cri::Image>, Failure> {
    let status = context.runtime.image_status(image).await;
    status.map_err(|error| {
        Failure::new("ImageInspectError", format!("Failed to inspect image \"{image}\": {error}"))
    })
}

async fn pull_and_record(
    context: &Context,
    image: &str,
    present: Option<&cri::Image>,
    credentials: Vec<Credential>,
    sandbox: &cri::PodSandboxConfig,
) -> Result<cri::Image, Failure> {
    let failed = |why: &str| Failure::new("ErrImagePull", why);
    let unrecorded = |error| failed(&format!("cannot record the pull in the kubelet's directory: {error}"));
    let intent = context.pulls.begin(image, present).await.map_err(unrecorded)?;
    let pulled = match pull(context, image, credentials, sandbox).await {
        Ok(access) => inspect(context, image)
            .await?
            .map(|found| (found, access))
            .ok_or(format!("image \"{image}\" is not on the node after its pull")),
        Err(error) => Err(error),
    };
    let record = pulled.as_ref().ok().map(|(found, access)| (found.id.clone(), access.clone()));
    context.pulls.finish(intent, record).await.map_err(unrecorded)?;
    pulled.map(|(found, _)| found).map_err(|why| failed(&why))
}

/// Pulls with each credential until one is accepted, or anonymously if there is none. Returns which pods may
/// now use the image, for the caller to record.
async fn pull(
    context: &Context,
    image: &str,
    credentials: Vec<Credential>,
    sandbox: &cri::PodSandboxConfig,
) -> Result<Access, String> {
    let anonymous = credentials.is_empty().then(|| (None, Access::everyone()));
    let tries = credentials
        .into_iter()
        .map(|one| (Some(one.auth), one.identity.map_or_else(Access::everyone, Access::only)));
    let mut errors: Vec<String> = Vec::new();
    for (auth, access) in tries.chain(anonymous).collect::<Vec<_>>() {
        match context.runtime.pull_image(image, auth, Some(sandbox.clone())).await {
            Ok(_) => return Ok(access),
            Err(error) => errors.push(pull_error(&error)),
        }
    }
    errors.dedup();
    Err(if errors.len() == 1 { errors.remove(0) } else { format!("[{}]", errors.join(", ")) })
}

/// The text of a failed pull. It has the gRPC code unless that is `Unknown`; tools look for `code = NotFound`.
fn pull_error(error: &RuntimeError) -> String {
    match error {
        RuntimeError::Failed { code: "Unknown", .. } => error.description(),
        RuntimeError::NotFound { message, .. } => format!("rpc error: code = NotFound desc = {message}"),
        _ => error.to_string(),
    }
}

/// The credentials from the pod's pull secrets, and whether some are lacking because of an outage of the API server.
/// A missing or invalid Secret is reported and skipped.
async fn keyring(context: &Context, pod: &Pod) -> (Keyring, bool) {
    let (mut keyring, mut is_api_away) = (Keyring::default(), false);
    let mut missing: Vec<&str> = Vec::new();
    let spec = spec(pod);
    let names = spec.image_pull_secrets.iter().flatten().map(|one| one.name.as_str());
    for name in names.filter(|name| !name.is_empty()) {
        match context.cluster.secret(namespace(pod), name).await {
            Ok(Some(secret)) if keyring.add(&secret) => {}
            other => {
                is_api_away |= other.is_err_and(|error| error.is_api_outage());
                missing.push(name);
            }
        }
    }
    if !missing.is_empty() {
        let names = missing.join(", ");
        let text = format!(
            "Unable to retrieve some image pull secrets ({names}); attempting to pull the image may not succeed."
        );
        record_event(context, pod, None, true, "FailedToRetrieveImagePullSecret", text);
    }
    (keyring, is_api_away)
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
    }

    #[test]
    fn errors_of_pulls() {
        let (call, message) = ("pull_image", "why".to_owned());
        assert_eq!(
            pull_error(&RuntimeError::Failed { call, code: "Unknown", message: message.clone() }),
            "why"
        );
        assert_eq!(
            pull_error(&RuntimeError::NotFound { call, message }),
            "rpc error: code = NotFound desc = why"
        );
    }
}
