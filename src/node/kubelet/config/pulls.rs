//! The flags and configuration fields for image pulls.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::pulls::{Limits, Policy, Settings, repository};

/// The flags. Those for limits override their fields of the configuration file.
#[derive(clap::Args, Debug, Clone, Default)]
#[group(skip)]
pub struct PullFlags {
    /// Pull one image at a time [default: true].
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    serialize_image_pulls: Option<bool>,
    /// Maximum number of image pulls that start per second; 0 for no limit [default: 5].
    #[arg(long)]
    registry_qps: Option<u32>,
    /// Maximum number of image pulls that may start in a burst before --registry-qps applies [default: 10].
    #[arg(long)]
    registry_burst: Option<u32>,
    /// Path to a CredentialProviderConfig file, or to a directory of them.
    #[arg(long)]
    image_credential_provider_config: Option<PathBuf>,
    /// Directory with the programs of the image credential providers.
    #[arg(long)]
    image_credential_provider_bin_dir: Option<PathBuf>,
}

/// The fields of the configuration file.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Fields {
    serialize_image_pulls: Option<bool>,
    max_parallel_image_pulls: Option<u16>,
    #[serde(rename = "registryPullQPS")]
    registry_pull_qps: Option<u32>,
    registry_burst: Option<u32>,
    image_pull_credentials_verification_policy: Option<Policy>,
    preloaded_images_verification_allowlist: Option<Vec<String>>,
}

pub(super) fn settings(flags: &PullFlags, file: &Fields) -> Result<Settings, String> {
    let max = file.max_parallel_image_pulls.filter(|_| flags.serialize_image_pulls != Some(true));
    let parallel = match (flags.serialize_image_pulls.or(file.serialize_image_pulls), max) {
        (_, Some(0)) => return Err("maxParallelImagePulls must be at least 1".into()),
        (Some(true), Some(2..)) => {
            return Err(
                "maxParallelImagePulls cannot be larger than 1 while serializeImagePulls is true".into()
            );
        }
        (Some(false), max) => max,
        (_, max) => max.or(Some(1)),
    };
    let qps = flags.registry_qps.or(file.registry_pull_qps).unwrap_or(5);
    let burst = flags.registry_burst.or(file.registry_burst).filter(|burst| *burst > 0).unwrap_or(10);
    let policy = file.image_pull_credentials_verification_policy.unwrap_or_default();
    let allowlist = file.preloaded_images_verification_allowlist.clone().unwrap_or_default();
    let field = "preloadedImagesVerificationAllowlist";
    if !allowlist.is_empty() && policy != Policy::NeverVerifyAllowlistedImages {
        return Err(format!(
            "{field} needs imagePullCredentialsVerificationPolicy: NeverVerifyAllowlistedImages"
        ));
    }
    if let Some(pattern) = allowlist.iter().find(|pattern| !is_pattern(pattern)) {
        return Err(format!(
            "{field}: {pattern:?} must be an image name without tag or digest, or end with /*"
        ));
    }
    let (config, programs) =
        (&flags.image_credential_provider_config, flags.image_credential_provider_bin_dir.as_deref());
    let providers =
        config.as_ref().map(|path| super::providers::read(path, programs)).transpose()?.unwrap_or_default();
    Ok(Settings { limits: Limits { parallel, qps, burst }, policy, allowlist, providers })
}

fn is_pattern(pattern: &str) -> bool {
    let name = pattern.strip_suffix("/*").unwrap_or(pattern);
    !name.is_empty() && !name.contains(['*', ' ']) && repository(pattern) == pattern
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_become_limits() {
        let allow = |pattern: &str| {
            format!(
                "imagePullCredentialsVerificationPolicy: NeverVerifyAllowlistedImages\n\
                 preloadedImagesVerificationAllowlist: ['{pattern}']"
            )
        };
        for (text, expect) in [
            ("{}", Ok((Some(1), 5, 10))),
            ("serializeImagePulls: false", Ok((None, 5, 10))),
            ("{maxParallelImagePulls: 3, registryPullQPS: 0, registryBurst: 2}", Ok((Some(3), 0, 2))),
            ("{maxParallelImagePulls: 3, serializeImagePulls: true}", Err("cannot be larger than 1")),
            ("maxParallelImagePulls: 0", Err("at least 1")),
            ("preloadedImagesVerificationAllowlist: [r.io/a]", Err("needs imagePullCredentials")),
            (&allow("r.io:5000/*"), Ok((Some(1), 5, 10))),
            (&allow("r.io/a:1"), Err("without tag or digest")),
            (&allow("r.io/a*"), Err("end with /*")),
        ] {
            match (settings(&PullFlags::default(), &serde_saphyr::from_str(text).unwrap()), expect) {
                (Ok(found), Ok((parallel, qps, burst))) => {
                    assert_eq!(found.limits, Limits { parallel, qps, burst })
                }
                (Err(error), Err(part)) => assert!(error.contains(part), "{error}"),
                (found, _) => panic!("{text}: {found:?}"),
            }
        }
    }
}
