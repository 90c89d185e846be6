//! Why a pod or its claims could not be bound.

use client::RequestError;

pub(super) struct BindError {
    pub(super) why: String,
    /// Whether the API server, its store or a webhook was unavailable.
    pub(super) is_outage: bool,
}

impl From<String> for BindError {
    fn from(why: String) -> Self {
        Self { why, is_outage: false }
    }
}

impl From<kube::Error> for BindError {
    fn from(error: kube::Error) -> Self {
        let is_outage = client::is_outage(&error);
        let why = match error {
            kube::Error::Api(status) if !status.message.is_empty() => status.message,
            other => RequestError::from(other).to_string(),
        };
        Self { why, is_outage }
    }
}
