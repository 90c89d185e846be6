//! The machine's own HTTP proxies, from the usual variables.

use base64::prelude::{BASE64_STANDARD, Engine};
use host_config::no_proxy::bypasses_proxy;
use http::Uri;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};

use crate::{Error, Result};

/// The variables that name proxies. Upper case comes first, as in containerd.
pub const PROXY_VARIABLES: [&str; 6] =
    ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy"];

/// The machine's proxy settings.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Proxies {
    http: Option<Proxy>,
    https: Option<Proxy>,
    direct: Vec<String>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Proxy {
    /// `HOST:PORT`.
    pub(super) address: String,
    /// The value of `Proxy-Authorization`.
    pub(super) authorization: Option<String>,
}

impl Proxies {
    /// The settings of this process.
    pub fn from_environment() -> Result<Self> {
        Self::parse(|name| std::env::var(name).ok())
    }

    pub(super) fn parse(variable: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let find = |name: &str| {
            let set = |name: String| Some((variable(&name).filter(|value| !value.is_empty())?, name));
            set(name.into()).or_else(|| set(name.to_lowercase()))
        };
        let proxy =
            |name| find(name).map(|(url, variable)| Proxy::parse(&url).ok_or(Error::BadProxy { variable }));
        let direct = find("NO_PROXY").map(|(list, _)| list).unwrap_or_default();
        Ok(Self {
            http: proxy("HTTP_PROXY").transpose()?,
            https: proxy("HTTPS_PROXY").transpose()?,
            direct: direct.split([',', ' ']).filter(|entry| !entry.is_empty()).map(String::from).collect(),
        })
    }

    /// The address of the proxy for registries with TLS, without its password.
    pub fn for_tls(&self) -> Option<&str> {
        self.https.as_ref().map(|proxy| proxy.address.as_str())
    }

    /// The proxy for a connection, unless it is direct.
    pub(super) fn choose(&self, is_tls: bool, host: &str, port: u16) -> Option<&Proxy> {
        if bypasses_proxy(host, &self.direct) || bypasses_proxy(&format!("{host}:{port}"), &self.direct) {
            return None;
        }
        if is_tls { self.https.as_ref() } else { self.http.as_ref() }
    }
}

impl Proxy {
    fn parse(url: &str) -> Option<Self> {
        let uri: Uri = url.parse().ok()?;
        if uri.scheme_str().is_some_and(|scheme| scheme != "http") {
            return None;
        }
        let authority = uri.authority()?;
        // `Uri` takes an invalid port for none. A password with an unescaped slash leaves one, after the user's name.
        let port =
            authority.port_u16().or_else(|| authority.as_str().ends_with(authority.host()).then_some(80))?;
        let authorization = authority.as_str().rsplit_once('@').map(|(credentials, _)| {
            let colon = if credentials.contains(':') { "" } else { ":" };
            basic(&percent_decode_str(&format!("{credentials}{colon}")).collect::<Vec<u8>>())
        });
        Some(Self { address: format!("{}:{port}", authority.host()), authorization })
    }
}

/// The header value for `USER:PASSWORD`.
pub(super) fn basic(credentials: &[u8]) -> String {
    format!("Basic {}", BASE64_STANDARD.encode(credentials))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(variables: &[(&str, &str)]) -> Result<Proxies> {
        Proxies::parse(|name| variables.iter().find(|one| one.0 == name).map(|one| one.1.into()))
    }

    #[test]
    fn the_variables_choose_the_proxy() {
        let proxies = parse(&[
            ("HTTP_PROXY", ""),
            ("http_proxy", "plain.test"),
            ("HTTPS_PROXY", "http://me:p%40ss@secure.test:3128/"),
            ("https_proxy", "http://ignored.test"),
            ("no_proxy", ".lan, 10.0.0.0/8,near.test:5000"),
        ])
        .unwrap();
        let check = |is_tls, host, port, expect: Option<&str>| {
            let chosen = proxies.choose(is_tls, host, port).map(|proxy| proxy.address.as_str());
            assert_eq!(chosen, expect, "{host}:{port}");
        };
        check(false, "far.test", 80, Some("plain.test:80"));
        check(true, "near.test", 443, Some("secure.test:3128"));
        for host in ["near.test", "nas.lan", "10.1.2.3", "localhost"] {
            check(true, host, 5000, None);
        }
        assert_eq!(proxies.https.unwrap().authorization, Some(basic(b"me:p@ss")));
    }

    #[test]
    fn unusable_proxies_are_refused_without_their_password() {
        for url in [
            "socks5://me:secret@proxy.test:1080",
            "https://me:secret@proxy.test",
            "not a secret",
            "http://proxy.test:80800",
            "http://me:secret/1@proxy.test",
        ] {
            let error = parse(&[("https_proxy", url)]).unwrap_err().to_string();
            assert!(error.starts_with("https_proxy ") && !error.contains("secret"), "{error}");
        }
    }
}
