//! The cryptography of all TLS connections: AWS-LC, with TLS 1.2 and 1.3.

use std::sync::{Arc, LazyLock};

use rustls::{
    ClientConfig, ConfigBuilder, ConfigSide, ServerConfig, WantsVerifier, WantsVersions,
    crypto::{CryptoProvider, aws_lc_rs},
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
