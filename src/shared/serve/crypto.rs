//! The cryptography of all TLS connections: AWS-LC, with TLS 1.2 and 1.3.

use std::sync::{Arc, LazyLock};

use rustls::{
    ClientConfig, ConfigBuilder, ConfigSide, ServerConfig, SupportedCipherSuite, WantsVerifier,
    WantsVersions,
    crypto::{CryptoProvider, aws_lc_rs},
    version::TLS13,
};

/// The algorithms.
#[must_use]
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| aws_lc_rs::default_provider().into());
    PROVIDER.clone()
}

/// Begins a client's configuration.
#[must_use]
pub fn client() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    with_versions(ClientConfig::builder_with_provider(provider()))
}

/// Begins a server's configuration.
#[must_use]
pub fn server() -> ConfigBuilder<ServerConfig, WantsVerifier> {
    with_versions(ServerConfig::builder_with_provider(provider()))
}

fn with_versions<S: ConfigSide>(builder: ConfigBuilder<S, WantsVersions>) -> ConfigBuilder<S, WantsVerifier> {
    builder.with_safe_default_protocol_versions().expect("AWS-LC has ciphers for the default versions")
}

/// An operator's restrictions on a server's TLS. An empty list restricts nothing, and no entry adds an algorithm.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Restrictions {
    /// Whether TLS 1.2 is refused.
    pub requires_tls13: bool,
    /// The IANA names of the cipher suites of TLS 1.2. As in Kubernetes, those of TLS 1.3 cannot be chosen.
    pub cipher_suites: Vec<String>,
    /// The IANA numbers of the key exchange groups.
    pub groups: Vec<u16>,
}

impl Restrictions {
    /// Begins a server's configuration.
    ///
    /// # Errors
    /// When no key exchange group remains.
    pub fn server(&self) -> Result<ConfigBuilder<ServerConfig, WantsVerifier>, rustls::Error> {
        let mut provider = CryptoProvider::clone(&provider());
        provider.cipher_suites.retain(|suite| self.allows(suite));
        provider
            .kx_groups
            .retain(|group| self.groups.is_empty() || self.groups.contains(&group.name().into()));
        let builder = ServerConfig::builder_with_provider(provider.into());
        if self.requires_tls13 {
            builder.with_protocol_versions(&[&TLS13])
        } else {
            builder.with_safe_default_protocol_versions()
        }
    }

    fn allows(&self, suite: &SupportedCipherSuite) -> bool {
        let own = suite.suite().as_str().unwrap_or_default();
        // Kubernetes also takes the names of ChaCha20's suites without their hash.
        let is_own =
            |name: &String| name == own || (name.ends_with("POLY1305") && own.starts_with(name.as_str()));
        suite.tls13().is_some() || self.cipher_suites.is_empty() || self.cipher_suites.iter().any(is_own)
    }
}
