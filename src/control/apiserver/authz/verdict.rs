//! The result of an authorizer.

/// An authorizer's decision about a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Decision {
    /// The request is allowed.
    Allow,
    /// The request is denied, and later authorizers are not consulted.
    Deny,
    /// The next authorizer decides. If none allows the request, it is denied.
    #[default]
    NoOpinion,
}

/// A decision with its reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) decision: Decision,
    /// The reason; may be empty.
    pub(crate) reason: String,
    /// The errors of authorizers that failed; empty if none did.
    pub(crate) error: String,
}

impl Verdict {
    pub(crate) fn allow(reason: impl Into<String>) -> Self {
        Self { decision: Decision::Allow, reason: reason.into(), error: String::new() }
    }

    pub(crate) fn deny(reason: impl Into<String>) -> Self {
        Self { decision: Decision::Deny, reason: reason.into(), error: String::new() }
    }

    pub(crate) fn no_opinion(reason: impl Into<String>) -> Self {
        Self { decision: Decision::NoOpinion, reason: reason.into(), error: String::new() }
    }

    pub(crate) fn is_allowed(&self) -> bool {
        self.decision == Decision::Allow
    }
}
