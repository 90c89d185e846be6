//! The option `registries`: how a node reaches image registries.

use std::{fmt, path::PathBuf, str::FromStr};

use http::{Uri, uri::Authority};
use serde::{Deserialize, Serialize};

/// The settings of one registry, or of a mirror.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Registry {
    pub name: Name,
    /// Tried in this order before the registry itself.
    #[serde(default, deserialize_with = "super::list::one_or_many", skip_serializing_if = "Vec::is_empty")]
    pub mirrors: Vec<Mirror>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub username: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<Password>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password_file: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ca_file: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub plain_http: bool,
}

/// Parses the flag's syntax: `NAME,KEY=VALUE,…`.
impl FromStr for Registry {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',');
        let name = parts.next().unwrap_or_default().to_owned().try_into()?;
        let mut registry = Self { name, ..Self::default() };
        let absolute = |path| std::path::absolute(path).map_err(|error| error.to_string());
        for part in parts {
            match part.split_once('=').unwrap_or((part, "")) {
                ("mirror", url) => registry.mirrors.push(url.to_owned().try_into()?),
                ("username", name) => registry.username = Some(name.into()),
                ("password-file", path) => registry.password_file = Some(absolute(path)?),
                ("ca-file", path) => registry.ca_file = Some(absolute(path)?),
                ("plain-http", "" | "true") => registry.plain_http = true,
                ("password", _) => return Err("other users can read command lines: use password-file".into()),
                _ => {
                    return Err("the keys are mirror, username, password-file, ca-file and plain-http".into());
                }
            }
        }
        Ok(registry)
    }
}

/// `HOST[:PORT]`, as at the start of an image name. It is safe to use as a folder name.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(try_from = "String")]
pub struct Name(String);

impl Name {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Name {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let is_plain = text.chars().all(|c| c.is_ascii_alphanumeric() || ".-:[]".contains(c));
        let is_host = |name: Authority| name.port().is_some() || name.host() == text;
        if is_plain && !text.starts_with('.') && text.parse().is_ok_and(is_host) {
            Ok(Self(text))
        } else {
            Err("a registry's name is HOST or HOST:PORT, such as docker.io".into())
        }
    }
}

/// The URL of a mirror.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct Mirror {
    pub url: String,
    /// The name of the `registries` entry with the mirror's CA and credentials.
    pub name: Name,
    /// Whether the URL includes an API path, such as Harbor's `/v2/PROJECT`.
    pub is_below_root: bool,
}

impl TryFrom<String> for Mirror {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let url = text.trim_end_matches('/').to_owned();
        let mirror = url.parse().ok().and_then(|uri: Uri| {
            uri.scheme_str().filter(|scheme| ["http", "https"].contains(scheme) && uri.query().is_none())?;
            let name = uri.authority()?.to_string().try_into().ok()?;
            Some(Self { url, name, is_below_root: uri.path().starts_with("/v2/") })
        });
        mirror.ok_or_else(|| "a mirror is a URL such as https://HOST:PORT, without credentials".into())
    }
}

impl From<Mirror> for String {
    fn from(mirror: Mirror) -> Self {
        mirror.url
    }
}

/// A password that `Debug` does not show.
#[derive(Clone, Deserialize, Serialize)]
#[serde(transparent)]
pub struct Password(pub String);

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("…")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_flag_becomes_an_entry_of_the_file() {
        let flag =
            "r.example:5000,mirror=https://a/,mirror=http://b:1,username=u,password-file=/p,plain-http";
        let entry = json!({"name": "r.example:5000", "mirrors": ["https://a", "http://b:1"], "username": "u",
            "password-file": "/p", "plain-http": true});
        assert_eq!(json!(flag.parse::<Registry>().unwrap()), entry);
        assert_eq!(json!(serde_json::from_value::<Registry>(entry.clone()).unwrap()), entry);
    }

    #[test]
    fn mistakes_are_named_without_quoting_passwords() {
        let check = |flag: &str, expect: &str| {
            let error = flag.parse::<Registry>().unwrap_err();
            assert!(error.contains(expect) && !error.contains("hunter2"), "{flag}: {error}");
        };
        for name in ["", "..", "https://r", "r/path", "r:port", "u:hunter2@r", "r\n"] {
            check(name, "HOST:PORT");
        }
        for url in ["m", "ftp://m", "https://u:hunter2@m", "https://m/?a"] {
            check(&format!("r,mirror={url}"), "a mirror is a URL");
        }
        check("r,password=hunter2", "password-file");
        check("r,insecure", "the keys are");
        let registry: Registry = serde_saphyr::from_str("{name: r, password: hunter2}").unwrap();
        assert!(!format!("{registry:?}").contains("hunter2"));
    }
}
