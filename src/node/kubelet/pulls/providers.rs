//! Image credential providers: programs that print short-lived credentials for registries.
//!
//! A provider runs at most once at a time. Its standard output has passwords, so no message quotes it.

use std::{collections::HashMap, fmt, path::PathBuf, time::Duration};

use process::{Limit, Program};
use serde_json::{Value, json};
use tokio::{sync::Mutex, time::Instant};

use super::{
    credentials::{Credential, Keyring, matches, with_registry},
    repository,
};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The longest time for which an answer is kept.
const MAX_CACHE_TIME: Duration = Duration::from_hours(365 * 24);

/// An entry of the `CredentialProviderConfig`.
#[derive(Clone)]
pub(crate) struct Provider {
    pub(crate) program: PathBuf,
    pub(crate) api_version: String,
    pub(crate) images: Vec<String>,
    pub(crate) cache_time: Duration,
    pub(crate) arguments: Vec<String>,
    pub(crate) variables: Vec<(String, String)>,
}

/// Arguments and variables may be secret.
impl fmt::Debug for Provider {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.program.fmt(formatter)
    }
}

/// The answers of a provider with their ends, by repository, by registry, or under an empty key for all images.
type Cache = HashMap<String, (Keyring, Instant)>;

pub(crate) struct Providers(Vec<(Provider, Mutex<Cache>)>);

impl Providers {
    pub(super) fn new(all: &[Provider]) -> Self {
        Self(all.iter().map(|provider| (provider.clone(), Mutex::default())).collect())
    }

    /// The credentials of all providers that match an image, and why some of those have none.
    pub(crate) async fn credentials(&self, image: &str) -> (Vec<Credential>, Vec<String>) {
        let (name, mut found, mut failures) = (with_registry(repository(image)), Vec::new(), Vec::new());
        for (provider, cache) in
            self.0.iter().filter(|(one, _)| one.images.iter().any(|pattern| matches(pattern, &name)))
        {
            match provider.credentials(&name, &mut *cache.lock().await).await {
                Ok(credentials) => found.extend(credentials),
                Err(why) => {
                    let program = provider.program.display();
                    tracing::warn!(%program, image = name, why, "an image credential provider has failed");
                    failures.push(format!(
                        "The credential provider {program} has failed: see the kubelet's log on this node"
                    ));
                }
            }
        }
        (found, failures)
    }
}

impl Provider {
    async fn credentials(&self, name: &str, cache: &mut Cache) -> Result<Vec<Credential>, String> {
        let keys = [("Image", name), ("Registry", name.split('/').next().unwrap_or(name)), ("Global", "")];
        cache.retain(|_, (_, end)| *end > Instant::now());
        if let Some((keyring, _)) = keys.iter().find_map(|(_, key)| cache.get(*key)) {
            return Ok(keyring.credentials(name));
        }
        let answer = self.ask(name).await?;
        let key = keys.iter().find(|(kind, _)| answer["cacheKeyType"] == *kind);
        let (_, key) = key.ok_or("its cacheKeyType must be Image, Registry or Global")?;
        let time = answer["cacheDuration"].as_str().map_or(Ok(self.cache_time), serve::flags::duration);
        let end = Instant::now() + time.map_err(|_| "its cacheDuration is invalid")?.min(MAX_CACHE_TIME);
        let keyring = Keyring::of_node(&answer["auth"]);
        let found = keyring.credentials(name);
        cache.insert((*key).into(), (keyring, end));
        Ok(found)
    }

    async fn ask(&self, name: &str) -> Result<Value, String> {
        let request =
            json!({"apiVersion": self.api_version, "kind": "CredentialProviderRequest", "image": name});
        let provider = Program::new(&self.program, Limit::Total(TIMEOUT)).named("it").in_own_group();
        let provider =
            provider.args(&self.arguments).with(|command| command.envs(self.variables.iter().cloned()));
        let output = provider.input(format!("{request}\n")).output_async().await;
        let output = output.map_err(|error| serve::error::chain(&error))?;
        if !output.status.success() {
            let said: String = output.errors.trim().chars().take(500).collect();
            return Err(format!("{}: {said}", output.status));
        }
        let answer: Value = serde_json::from_slice(&output.bytes).unwrap_or_default();
        if answer["kind"] != "CredentialProviderResponse" || answer["apiVersion"] != self.api_version {
            return Err(format!(
                "its output is not a CredentialProviderResponse of {} in JSON",
                self.api_version
            ));
        }
        Ok(answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const VERSION: &str = "credentialprovider.kubelet.k8s.io/v1";

    /// Asks for the credentials of five images. Returns their number, the failures, and the images of the provider's runs.
    async fn ask(answer: &Value) -> (usize, usize, String) {
        let log = tempfile::NamedTempFile::new().unwrap();
        let providers = Providers::new(&[Provider {
            program: "sh".into(),
            api_version: VERSION.into(),
            images: vec!["*.r.io".into()],
            cache_time: Duration::from_secs(600),
            arguments: vec![
                "-c".into(),
                "cat >>$0; echo \"$ANSWER\"".into(),
                log.path().display().to_string(),
            ],
            variables: vec![("ANSWER".into(), answer.to_string())],
        }]);
        let (mut found, mut failed) = (0, 0);
        for image in ["a.r.io/x:1", "a.r.io/x:2", "a.r.io/y:1", "b.r.io/x:1", "other.io/x:1"] {
            let (credentials, failures) = providers.credentials(image).await;
            assert!(credentials.iter().all(|one| one.auth.password == "secret" && one.identity.is_none()));
            assert!(!failures.concat().contains("secret"));
            (found, failed) = (found + credentials.len(), failed + failures.len());
        }
        let requests = std::fs::read_to_string(log.path()).unwrap();
        let image = |line| serde_json::from_str::<Value>(line).unwrap()["image"].as_str().unwrap().to_owned();
        (found, failed, Vec::from_iter(requests.lines().map(image)).join(" "))
    }

    #[tokio::test]
    async fn an_answer_is_kept_for_the_images_and_the_time_that_it_names() {
        let all = "a.r.io/x a.r.io/x a.r.io/y b.r.io/x";
        let cases = [
            (json!({"cacheKeyType": "Image"}), (3, 0, "a.r.io/x a.r.io/y b.r.io/x")),
            (json!({"cacheKeyType": "Registry"}), (3, 0, "a.r.io/x b.r.io/x")),
            (json!({"cacheKeyType": "Global"}), (3, 0, "a.r.io/x")),
            (json!({"cacheKeyType": "Global", "cacheDuration": "0s"}), (3, 0, all)),
            (json!({"cacheKeyType": "Pod"}), (0, 4, all)),
        ];
        for (mut answer, (found, failed, runs)) in cases {
            (answer["apiVersion"], answer["kind"]) = (VERSION.into(), "CredentialProviderResponse".into());
            answer["auth"] = json!({"a.r.io": {"username": "u", "password": "secret"}});
            assert_eq!(ask(&answer).await, (found, failed, runs.into()), "{answer}");
        }
        assert_eq!(ask(&json!("secret")).await, (0, 4, all.into()));
    }
}
