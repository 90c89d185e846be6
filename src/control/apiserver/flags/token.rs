//! Flags for bearer tokens that come from a file or that a webhook verifies.

use std::{path::PathBuf, time::Duration};

/// kube-apiserver's flags for static tokens and the token webhook.
#[derive(clap::Args, Debug, Clone)]
#[command(next_help_heading = "Bearer tokens")]
pub struct TokenFlags {
    /// CSV file with static tokens, one a line: token, user name, UID, and optionally a quoted list of
    /// groups. It is read only at startup.
    #[arg(long)]
    pub token_auth_file: Option<PathBuf>,
    /// File in kubeconfig format that names a webhook. Tokens that the API server does not accept itself are
    /// sent to it in a TokenReview.
    #[arg(long)]
    pub authentication_token_webhook_config_file: Option<PathBuf>,
    /// The API version of the authentication.k8s.io TokenReview to send to the webhook.
    #[arg(long, default_value = "v1beta1", value_parser = ["v1", "v1beta1"])]
    pub authentication_token_webhook_version: String,
    /// The duration to cache responses from the token webhook.
    #[arg(long, default_value = "2m", value_parser = serve::flags::duration)]
    pub authentication_token_webhook_cache_ttl: Duration,
}
