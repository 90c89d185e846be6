//! The settings of the kubelet's API: its addresses, and who may use it.

use std::path::PathBuf;

use super::file::File;

/// The settings of the HTTPS server and of `/healthz`.
#[derive(Debug, Clone)]
pub struct Server {
    /// Bind address of the HTTPS server.
    pub address: String,
    /// Whether the HTTPS server runs.
    pub is_enabled: bool,
    /// Whether it serves logs, exec, attach and port forwarding.
    pub debugging_handlers: bool,
    /// Whether it serves the files of `/var/log`.
    pub system_logs: bool,
    /// Whether it also answers queries for the journal.
    pub system_log_query: bool,
    /// Port of the HTTPS server.
    pub port: u16,
    /// Address and port of `/healthz` over plain HTTP; port 0 disables it.
    pub healthz: (String, u16),
    /// Serving certificate and key, if configured.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// `tlsMinVersion`, `tlsCipherSuites` and `tlsCurvePreferences`.
    pub tls_restrictions: serve::crypto::Restrictions,
    /// How long the API server's reviews are cached.
    pub review_ttls: client::ReviewTtls,
    /// The CA that verifies client certificates.
    pub client_ca: Option<PathBuf>,
    /// Whether anonymous requests are passed on to authorization.
    pub anonymous: bool,
    /// Whether bearer tokens are accepted.
    pub token_webhook: bool,
    /// Whether the authorization mode is `AlwaysAllow`.
    pub always_allow: bool,
}

impl Server {
    pub(super) fn new(file: &File) -> Self {
        let health_at = file.healthz_bind_address.clone().unwrap_or("127.0.0.1".into());
        Self {
            address: file.address.clone().unwrap_or("0.0.0.0".into()),
            is_enabled: file.enable_server.unwrap_or(true),
            debugging_handlers: file.enable_debugging_handlers.unwrap_or(true),
            system_logs: file.enable_system_log_handler.unwrap_or(true),
            system_log_query: file.enable_system_log_query.unwrap_or(false),
            port: file.port.unwrap_or(10250),
            healthz: (health_at, file.healthz_port.unwrap_or(10248)),
            tls: file.tls_cert_file.clone().zip(file.tls_private_key_file.clone()),
            tls_restrictions: file.security.tls.clone(),
            review_ttls: file.security.ttls,
            client_ca: file.authentication["x509"]["clientCAFile"].as_str().map(PathBuf::from),
            anonymous: file.authentication["anonymous"]["enabled"] == true,
            token_webhook: file.authentication["webhook"]["enabled"] != false,
            always_allow: file.authorization["mode"] == "AlwaysAllow",
        }
    }
}
