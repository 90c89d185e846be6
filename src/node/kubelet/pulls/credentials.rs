//! Registry credentials, from pull secrets and from the node. All entries that match an image are returned, the most
//! specific first. As upstream, an entry matches by host and port, with `*` within a label, and by path prefix.
//!
//! Invariant: a credential names the image's registry, because containerd offers one without a name to mirrors too.

use std::path::Path;

use base64::{
    Engine,
    alphabet::STANDARD,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use k8s_openapi::api::core::v1::Secret;
use regex::Regex;
use serde_json::Value;

use super::Identity;
use crate::runtime::cri;

/// Docker pads its base64; other tools do not.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);
/// Docker Hub's name in Docker's configuration; image references use `docker.io`.
const DOCKER_HUB: &str = "index.docker.io";
/// The host that serves Docker Hub's images.
const DOCKER_HUB_SERVER: &str = "registry-1.docker.io";

/// An entry of a pull secret or of the node's file.
#[derive(Clone, Debug)]
pub(crate) struct Credential {
    pub(crate) auth: cri::AuthConfig,
    /// `None` for the node's credentials, which every pod may use.
    pub(crate) identity: Option<Identity>,
}

/// Entries by registry and path, in the order of the secrets.
#[derive(Debug, Default)]
pub(crate) struct Keyring(Vec<(String, Credential)>);

impl Keyring {
    /// The node's credentials: a file in the format of `docker login`. It is read for every pull, and may be missing.
    pub(crate) fn from_node_file(file: &Path) -> Self {
        let Ok(text) = std::fs::read(file) else { return Self::default() };
        let config: Value = serde_json::from_slice(&text).unwrap_or_else(|_| {
            tracing::warn!(file = %file.display(), "registry credentials are ignored: the file is not JSON");
            Value::Null
        });
        Self::of_node(&config["auths"])
    }

    /// Credentials that every pod may use, by server.
    pub(super) fn of_node(auths: &Value) -> Self {
        let entries = auths.as_object().into_iter().flatten();
        Self(
            entries
                .map(|(server, entry)| (key(server), Credential { auth: auth(entry), identity: None }))
                .collect(),
        )
    }

    /// Adds the entries of a pull secret; returns false if the Secret is not one.
    pub(crate) fn add(&mut self, secret: &Secret) -> bool {
        let data = secret.data.as_ref();
        let read = |key: &str| {
            data.and_then(|data| data.get(key)).and_then(|text| serde_json::from_slice::<Value>(&text.0).ok())
        };
        let auths = read(".dockerconfigjson").map(|config| config["auths"].clone());
        let Some(Value::Object(auths)) = auths.or_else(|| read(".dockercfg")) else { return false };
        for (server, entry) in &auths {
            let auth = auth(entry);
            let identity = Some(Identity::new(secret.metadata.uid.as_deref(), &auth));
            self.0.push((key(server), Credential { auth, identity }));
        }
        true
    }

    /// The credentials to try for an image, in this order.
    #[must_use]
    pub(crate) fn credentials(&self, image: &str) -> Vec<Credential> {
        let image = with_registry(image);
        let mut found: Vec<&(String, Credential)> =
            self.0.iter().filter(|(key, _)| matches(key, &image)).collect();
        if found.is_empty() && image.starts_with("docker.io/") {
            found = self.0.iter().filter(|(key, _)| key == DOCKER_HUB).collect();
        }
        found.sort_by(|(one, _), (other, _)| other.cmp(one));
        let for_registry = |(_, credential): &(String, Credential)| Credential {
            auth: cri::AuthConfig { server_address: server_address(&image), ..credential.auth.clone() },
            identity: credential.identity.clone(),
        };
        found.into_iter().map(for_registry).collect()
    }
}

/// The URL of a qualified image's registry. containerd compares only its host and port.
fn server_address(image: &str) -> String {
    let host = image.split('/').next().unwrap_or_default();
    format!("https://{}", if host == "docker.io" { DOCKER_HUB_SERVER } else { host })
}

/// Normalizes a server to `HOST[:PORT][/PATH]`, without the scheme and the API version.
fn key(server: &str) -> String {
    let server = server.trim_start_matches("https://").trim_start_matches("http://");
    let (host, path) = server.split_once('/').unwrap_or((server, ""));
    let path = path.strip_prefix("v1/").or(path.strip_prefix("v2/")).unwrap_or(path);
    if path.is_empty() { host.to_owned() } else { format!("{host}/{path}") }
}

fn auth(entry: &Value) -> cri::AuthConfig {
    let text = |key: &str| entry[key].as_str().unwrap_or_default().to_owned();
    let pair = BASE64.decode(text("auth").trim()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let pair =
        pair.and_then(|pair| pair.split_once(':').map(|(name, word)| (name.to_owned(), word.to_owned())));
    let (username, password) = pair.unwrap_or_else(|| (text("username"), text("password")));
    cri::AuthConfig { username, password, identity_token: text("identitytoken"), ..Default::default() }
}

/// Qualifies an image reference with its registry, as runtimes do.
pub(super) fn with_registry(image: &str) -> String {
    match image.split_once('/') {
        Some((DOCKER_HUB, path)) => format!("docker.io/{path}"),
        Some((host, _)) if host.contains(['.', ':']) || host == "localhost" => image.to_owned(),
        Some(_) => format!("docker.io/{image}"),
        None => format!("docker.io/library/{image}"),
    }
}

pub(super) fn matches(key: &str, image: &str) -> bool {
    let split = |text: &str| {
        let (host, path) = text.split_once('/').unwrap_or((text, ""));
        let (host, port) = host.split_once(':').unwrap_or((host, ""));
        (host.to_owned(), port.to_owned(), path.to_owned())
    };
    let ((host, port, path), (of, of_port, of_path)) = (split(key), split(image));
    let labels: Vec<&str> = host.split('.').collect();
    let of: Vec<&str> = of.split('.').collect();
    port == of_port
        && of_path.starts_with(&path)
        && labels.len() == of.len()
        && labels.iter().zip(of).all(|(pattern, label)| label_matches(pattern, label))
}

/// Matches one DNS label; `*` matches any characters and `?` a single one.
fn label_matches(pattern: &str, label: &str) -> bool {
    if !pattern.contains(['*', '?']) {
        return pattern == label;
    }
    let pattern = regex::escape(pattern).replace("\\*", ".*").replace("\\?", ".");
    Regex::new(&format!("^{pattern}$")).is_ok_and(|pattern| pattern.is_match(label))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    fn keyring(servers: &[&str]) -> Keyring {
        let mut keyring = Keyring::default();
        for server in servers {
            let auths = serde_json::json!({"auths": {*server: {"username": server, "password": "p"}}});
            let data = [(".dockerconfigjson".to_owned(), ByteString(auths.to_string().into_bytes()))];
            assert!(keyring.add(&Secret { data: Some(data.into()), ..Secret::default() }));
        }
        keyring
    }

    #[test]
    fn matching_credentials_are_ordered_most_specific_first() {
        for (servers, image, expect) in [
            (&["registry.example.com"][..], "registry.example.com/a/b:1", &["registry.example.com"][..]),
            (
                &["https://registry.example.com:5000/"],
                "registry.example.com:5000/a",
                &["https://registry.example.com:5000/"],
            ),
            (&["registry.example.com"], "registry.example.com:5000/a", &[]),
            (&["r.io", "r.io/team", "r.io/other"], "r.io/team/a", &["r.io/team", "r.io"]),
            (&["*.example.com"], "eu.example.com/a", &["*.example.com"]),
            (&["*.example.com"], "a.eu.example.com/a", &[]),
            (&["r*.example.com"], "example.com/a", &[]),
            (&["https://index.docker.io/v1/"], "web:1", &["https://index.docker.io/v1/"]),
            (&["docker.io"], "team/web", &["docker.io"]),
            (&["https://index.docker.io/v1/"], "other.io/web", &[]),
            (&["r.io", "r.io"], "r.io/a", &["r.io", "r.io"]),
        ] {
            let found = keyring(servers).credentials(image);
            let names: Vec<&str> = found.iter().map(|one| one.auth.username.as_str()).collect();
            assert_eq!(names, expect, "{image}");
        }
    }

    #[test]
    fn a_password_is_only_for_the_host_of_the_image() {
        for (server, image, expect) in [
            ("r.io/team", "r.io/team/a:1", "https://r.io"),
            ("http://r.io:5000", "r.io:5000/a@sha256:1", "https://r.io:5000"),
            ("*.example.com", "eu.example.com/a", "https://eu.example.com"),
            ("https://index.docker.io/v1/", "web:1", "https://registry-1.docker.io"),
            ("docker.io", "index.docker.io/team/web", "https://registry-1.docker.io"),
        ] {
            assert_eq!(keyring(&[server]).credentials(image)[0].auth.server_address, expect, "{image}");
        }
    }

    #[test]
    fn the_nodes_credentials_belong_to_no_secret() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let found = |text: &str| {
            std::fs::write(file.path(), text).unwrap();
            let all = Keyring::from_node_file(file.path()).credentials("r.io/a:1");
            all.into_iter().map(|one| (one.auth.username, one.identity)).collect::<Vec<_>>()
        };
        assert_eq!(
            found(r#"{"auths": {"r.io": {"auth": "bmFtZTpwYTpzcw=="}}}"#),
            [("name".to_owned(), None)]
        );
        assert_eq!(found("{"), []);
    }

    #[test]
    fn the_auth_field_is_decoded_from_base64() {
        for text in ["bmFtZTpwYTpzcw==", "bmFtZTpwYTpzcw"] {
            let auth = auth(&serde_json::json!({"auth": text}));
            assert_eq!((auth.username.as_str(), auth.password.as_str()), ("name", "pa:ss"));
        }
        assert!(!Keyring::default().add(&Secret::default()));
    }
}
