//! Kubeconfig files with one cluster, user and context, and embedded certificates.
//!
//! The format is client-go's `v1.Config`. Only the fields that hosts need are written and read.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use std::path::Path;

use crate::Error;
use crate::files::{self, Mode};

/// The credential of a kubeconfig's user.
#[derive(Clone, PartialEq, Eq)]
pub enum Credential {
    /// A client certificate and its key, PEM.
    Certificate {
        /// The certificate.
        certificate: String,
        /// Its private key.
        key: String,
    },
    /// A bearer token.
    Token(String),
}

/// The contents of a kubeconfig.
#[derive(Clone, PartialEq, Eq)]
pub struct Kubeconfig {
    /// URL of the API server or its load balancer.
    pub endpoint: String,
    /// The CA bundle that verifies the endpoint, PEM.
    pub authority: String,
    /// The user's name inside the file.
    pub user: String,
    /// The user's credential.
    pub credential: Credential,
}

impl Kubeconfig {
    /// Formats the kubeconfig. JSON would be valid too, but YAML is easier to read. Values are quoted as JSON
    /// strings, which YAML parses the same way.
    pub fn to_yaml(&self) -> String {
        let quoted = |text: &str| Value::from(text).to_string();
        let credential = match &self.credential {
            Credential::Certificate { certificate, key } => format!(
                "    client-certificate-data: {}\n    client-key-data: {}\n",
                STANDARD.encode(certificate),
                STANDARD.encode(key)
            ),
            Credential::Token(token) => format!("    token: {}\n", quoted(token)),
        };
        format!(
            "apiVersion: v1\nkind: Config\nclusters:\n- name: trireme\n  cluster:\n    server: {server}\n    \
             certificate-authority-data: {authority}\nusers:\n- name: {user}\n  user:\n{credential}contexts:\n- name: \
             {context}\n  context:\n    cluster: trireme\n    user: {user}\ncurrent-context: {context}\npreferences: {{}}\n",
            server = quoted(&self.endpoint),
            authority = STANDARD.encode(&self.authority),
            user = quoted(&self.user),
            context = quoted(&format!("{}@trireme", self.user)),
        )
    }

    /// Writes the file with mode 0600.
    pub fn write(&self, path: &Path) -> Result<(), Error> {
        files::write(path, &self.to_yaml(), Mode::Secret)
    }

    /// Formats a kubeconfig with a cluster and no user.
    pub fn cluster(endpoint: &str, authority: &str) -> String {
        let cluster = json!({"server": endpoint, "certificate-authority-data": STANDARD.encode(authority)});
        let file =
            json!({"apiVersion": "v1", "kind": "Config", "clusters": [{"name": "", "cluster": cluster}]});
        file.to_string()
    }

    /// The server URL and CA bundle of the first cluster in a kubeconfig.
    pub fn parse_cluster(text: &str) -> Option<(String, String)> {
        let file: Value = serde_saphyr::from_str(text).ok()?;
        let text = |key: &str| file.pointer("/clusters/0/cluster")?.get(key)?.as_str();
        let authority = STANDARD.decode(text("certificate-authority-data")?).ok()?;
        Some((text("server")?.to_owned(), String::from_utf8(authority).ok()?))
    }

    /// A kubeconfig's text with another server. `None` if it has that server already, or cannot be parsed.
    pub fn replace_server(text: &str, server: &str) -> Option<String> {
        let (old, _) = Self::parse_cluster(text)?;
        if old == server { None } else { Some(text.replace(&old, server)) }
    }

    /// Reads a file that `to_yaml` wrote; `None` for anything else.
    pub fn parse(text: &str) -> Option<Self> {
        let file: Value = serde_saphyr::from_str(text).ok()?;
        let text = |pointer: &str| file.pointer(pointer).and_then(Value::as_str).map(str::to_string);
        let decoded = |pointer: &str| String::from_utf8(STANDARD.decode(text(pointer)?).ok()?).ok();
        let credential = match text("/users/0/user/token") {
            Some(token) => Credential::Token(token),
            None => Credential::Certificate {
                certificate: decoded("/users/0/user/client-certificate-data")?,
                key: decoded("/users/0/user/client-key-data")?,
            },
        };
        Some(Self {
            endpoint: text("/clusters/0/cluster/server")?,
            authority: decoded("/clusters/0/cluster/certificate-authority-data")?,
            user: text("/users/0/name")?,
            credential,
        })
    }
}

impl std::fmt::Debug for Kubeconfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", json!({ "endpoint": self.endpoint, "user": self.user }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubeconfigs_round_trip() {
        let check = |credential: Credential| {
            let written = Kubeconfig {
                endpoint: "https://10.90.0.2:6443".into(),
                authority: "authority".into(),
                user: "system:kube-proxy".into(),
                credential,
            };
            assert!(Kubeconfig::parse(&written.to_yaml()) == Some(written.clone()), "{}", written.to_yaml());
            assert!(!format!("{written:?}").contains("secret"));
        };
        check(Credential::Token("abcdef.secret".into()));
        check(Credential::Certificate { certificate: "c".into(), key: "secret".into() });
    }

    #[test]
    fn invalid_kubeconfigs_are_rejected() {
        assert!(Kubeconfig::parse("").is_none());
        assert!(Kubeconfig::parse("kind: Config\n").is_none());
    }
}
