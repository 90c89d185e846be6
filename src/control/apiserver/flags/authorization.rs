//! Authorization flags: either a list of modes with at most one webhook, or a configuration file.

use std::{path::PathBuf, time::Duration};

/// kube-apiserver's flags for authorization.
#[derive(clap::Args, Debug, Clone)]
#[command(next_help_heading = "Authorization")]
pub struct AuthorizationFlags {
    /// Ordered list of authorizers: Node, RBAC, Webhook, AlwaysAllow, AlwaysDeny. Defaults to Node,RBAC if
    /// --authorization-config is not used.
    #[arg(long, value_delimiter = ',')]
    pub authorization_mode: Vec<String>,
    /// File with an AuthorizationConfiguration: an ordered list of authorizers, which may include several
    /// webhooks. The file is reloaded when it changes.
    #[arg(long)]
    pub authorization_config: Option<PathBuf>,
    /// File with webhook configuration in kubeconfig format, used with --authorization-mode=Webhook.
    #[arg(long)]
    pub authorization_webhook_config_file: Option<PathBuf>,
    /// The API version of the authorization.k8s.io SubjectAccessReview to send to and expect from the webhook; v1beta1 if
    /// not given.
    #[arg(long, value_parser = ["v1", "v1beta1"])]
    pub authorization_webhook_version: Option<String>,
    /// The duration to cache 'authorized' responses from the webhook authorizer; 5m if not given.
    #[arg(long, value_parser = serve::flags::duration)]
    pub authorization_webhook_cache_authorized_ttl: Option<Duration>,
    /// The duration to cache 'unauthorized' responses from the webhook authorizer; 30s if not given.
    #[arg(long, value_parser = serve::flags::duration)]
    pub authorization_webhook_cache_unauthorized_ttl: Option<Duration>,
}

impl AuthorizationFlags {
    /// Whether any flag that conflicts with `--authorization-config` is set.
    pub(super) fn has_more_than_a_file(&self) -> bool {
        !self.authorization_mode.is_empty()
            || self.authorization_webhook_config_file.is_some()
            || self.authorization_webhook_version.is_some()
            || self.authorization_webhook_cache_authorized_ttl.is_some()
            || self.authorization_webhook_cache_unauthorized_ttl.is_some()
    }
}
