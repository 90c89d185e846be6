//! Flags for external JWT issuers: one issuer by the `--oidc-*` flags, or several by a configuration file.

use std::path::PathBuf;

/// kube-apiserver's flags for OpenID Connect.
#[derive(clap::Args, Debug, Clone)]
#[command(next_help_heading = "OpenID Connect")]
pub struct OidcFlags {
    /// File with an AuthenticationConfiguration: JWT issuers and anonymous access. The file is reloaded when
    /// it changes.
    #[arg(long, conflicts_with_all = ["oidc_issuer_url", "oidc_client_id"])]
    pub authentication_config: Option<PathBuf>,
    /// The URL of the OpenID issuer, only HTTPS scheme will be accepted.
    #[arg(long, requires = "oidc_client_id")]
    pub oidc_issuer_url: Option<String>,
    /// The OpenID Connect client ID. A token is accepted only if its audience (aud claim) includes this ID.
    #[arg(long, requires = "oidc_issuer_url")]
    pub oidc_client_id: Option<String>,
    /// CA file used to verify the OpenID server's certificate. Defaults to the host's root CAs.
    #[arg(long)]
    pub oidc_ca_file: Option<PathBuf>,
    /// The claim to use as the user name.
    #[arg(long, default_value = "sub")]
    pub oidc_username_claim: String,
    /// Prefix added to the user names from OpenID Connect tokens. Defaults to the issuer URL followed by '#',
    /// or to no prefix if --oidc-username-claim is "email". Use '-' for no prefix.
    #[arg(long, allow_hyphen_values = true)]
    pub oidc_username_prefix: Option<String>,
    /// The claim that lists the user's groups. Its value must be a string or an array of strings.
    #[arg(long)]
    pub oidc_groups_claim: Option<String>,
    /// Prefix for all group names.
    #[arg(long, default_value = "")]
    pub oidc_groups_prefix: String,
    /// A key=value pair that must be present in the token's claims. May be repeated.
    #[arg(long, value_delimiter = ',')]
    pub oidc_required_claim: Vec<String>,
    /// Comma-separated list of allowed token signing algorithms.
    #[arg(long, value_delimiter = ',', default_value = "RS256")]
    pub oidc_signing_algs: Vec<String>,
}
