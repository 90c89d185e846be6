//! Reads `--image-credential-provider-config`: a `CredentialProviderConfig`, or a directory of them.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use k8s_openapi::api::core::v1::EnvVar;
use serde::Deserialize;

use crate::pulls::Provider;

const GROUP: &str = "credentialprovider.kubelet.k8s.io/";
const VERSIONS: [&str; 3] = ["v1", "v1beta1", "v1alpha1"];

#[derive(Default, Deserialize)]
#[serde(default)]
struct File {
    kind: String,
    providers: Vec<Entry>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Entry {
    name: String,
    api_version: String,
    match_images: Vec<String>,
    default_cache_duration: String,
    args: Vec<String>,
    env: Vec<EnvVar>,
    token_attributes: Option<serde_json::Value>,
}

/// The providers of a file or directory, whose programs are in `programs`.
pub(super) fn read(path: &Path, programs: Option<&Path>) -> Result<Vec<Provider>, String> {
    let programs =
        programs.ok_or("--image-credential-provider-config needs --image-credential-provider-bin-dir")?;
    let mut all = Vec::new();
    for file in files(path) {
        let read: File = serve::flags::file(Some(&file)).map_err(|error| serve::error::chain(&error))?;
        if read.kind != "CredentialProviderConfig" || read.providers.is_empty() {
            return Err(format!(
                "{} must be a CredentialProviderConfig with at least one provider",
                file.display()
            ));
        }
        for entry in read.providers {
            let place = format!("{}: provider {:?}", file.display(), entry.name);
            all.push(provider(entry, programs).map_err(|why| format!("{place}: {why}"))?);
        }
    }
    Ok(all)
}

fn files(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(path) else { return vec![path.into()] };
    let is_config = |file: &PathBuf| {
        file.extension().is_some_and(|ending| ["json", "yaml", "yml"].iter().any(|one| ending == *one))
    };
    let mut all: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).filter(is_config).collect();
    all.sort();
    all
}

fn provider(entry: Entry, programs: &Path) -> Result<Provider, String> {
    let program = programs.join(&entry.name);
    let is_program =
        fs::metadata(&program).is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0);
    let has_version =
        entry.api_version.strip_prefix(GROUP).is_some_and(|version| VERSIONS.contains(&version));
    let checks = [
        (
            is_program && !entry.name.contains('/'),
            format!("its name must be that of a program in {}", programs.display()),
        ),
        (has_version, format!("its apiVersion must be {GROUP}v1")),
        (!entry.match_images.is_empty(), "it needs matchImages".into()),
        (
            entry.token_attributes.is_none(),
            "tokenAttributes are not supported: give the provider the node's identity".into(),
        ),
    ];
    if let Some((_, why)) = checks.into_iter().find(|(holds, _)| !holds) {
        return Err(why);
    }
    let cache_time = serve::flags::duration(&entry.default_cache_duration)
        .map_err(|why| format!("defaultCacheDuration: {why}"))?;
    let variables = entry.env.into_iter().map(|one| (one.name, one.value.unwrap_or_default())).collect();
    Ok(Provider {
        program,
        api_version: entry.api_version,
        images: entry.match_images,
        cache_time,
        arguments: entry.args,
        variables,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistakes_are_named() {
        let good = "\u{feff}kind: CredentialProviderConfig\r\nproviders:\r\n- {name: sh, matchImages: [r.io], defaultCacheDuration: 1h, \
            apiVersion: credentialprovider.kubelet.k8s.io/v1, env: [{name: A, value: b}]}\r\n";
        let folder = tempfile::tempdir().unwrap();
        let check = |text: &str| {
            fs::write(folder.path().join("a.yaml"), text).unwrap();
            read(folder.path(), Some(Path::new("/bin")))
        };
        assert_eq!(check(good).unwrap()[0].variables, [("A".into(), "b".into())]);
        let mistakes = [
            ("name: sh", "name: ../bin/sh", "a program in /bin"),
            ("name: sh", "name: absent", "a program in /bin"),
            ("io/v1", "io/v2", "its apiVersion"),
            ("[r.io]", "[]", "needs matchImages"),
            ("matchImages", "matchImage", "matchImage"),
            ("1h", "soon", "defaultCacheDuration"),
            ("1h", "1h, tokenAttributes: {}", "tokenAttributes are not supported"),
            ("ProviderConfig", "Provider", "must be a CredentialProviderConfig"),
        ];
        for (old, new, expect) in mistakes {
            let why = check(&good.replace(old, new)).unwrap_err();
            assert!(why.contains(expect), "{new}: {why}");
        }
    }
}
