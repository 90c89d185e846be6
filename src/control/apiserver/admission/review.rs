//! A write under admission, and the interface of the plugins that review it.

use super::scope::Scope;
use crate::{attributes::Attributes, authz::Authorizer, heartbeat, user::UserInfo};
use api::{
    Object,
    meta::status::{Reason, Status},
};
use tokio::time::{Instant, timeout_at};

/// The group of webhook configurations and admission policies.
pub(crate) const GROUP: &str = "admissionregistration.k8s.io";

/// The operation of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Create,
    Update,
    Delete,
    Connect,
}

impl Operation {
    /// The name in rules and in an `AdmissionReview`.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// Joins the distinct messages of several errors, as upstream does.
pub(super) fn aggregate(mut messages: Vec<String>) -> String {
    let mut seen = std::collections::HashSet::new();
    messages.retain(|message| seen.insert(message.clone()));
    if messages.len() == 1 { messages.concat() } else { format!("[{}]", messages.join(", ")) }
}

/// The attributes of a write under admission.
pub(crate) struct Review<'a> {
    /// The request's scope. `object` and `old` are in the version of its `resource`.
    pub(crate) scope: &'a Scope<'a>,
    /// The requesting user. Writes without a user skip admission.
    pub(crate) user: &'a UserInfo,
    pub(crate) operation: Operation,
    /// The name that the client sent. Empty for a creation whose name is generated.
    pub(crate) name: &'a str,
    /// The new object; `None` for deletions.
    pub(crate) object: Option<&'a mut Object>,
    /// The existing object; `None` for creations.
    pub(crate) old: Option<&'a Object>,
}

impl Review<'_> {
    /// Whether the write is to this resource (not a subresource of it).
    pub(super) fn is(&self, group: &str, plural: &str) -> bool {
        self.scope.subresource.is_empty() && self.is_any(group, plural)
    }

    /// Whether the write is to this resource or a subresource of it.
    pub(super) fn is_any(&self, group: &str, plural: &str) -> bool {
        self.scope.resource.plural == plural && api::catalog::is_same_group(&self.scope.resource.group, group)
    }

    /// The name in the request, or else the object's own name.
    pub(super) fn object_name(&self) -> &str {
        let own = self.object.as_ref().map(|object| object.name()).unwrap_or_default();
        if self.name.is_empty() { own } else { self.name }
    }

    /// Whether the requesting user is authorized for an additional action.
    pub(super) async fn allows(&self, attrs: &Attributes<'_>) -> bool {
        match Authorizer::of(self.scope.server) {
            Some(authorizer) => authorizer.allows(self.user, attrs).await,
            None => false,
        }
    }

    /// Starts the mutating or the validating phase. Each has its own deadline for a heartbeat.
    pub(super) fn begin_phase(&self, is_heartbeat: bool) {
        if let Some(record) = self.scope.record {
            *record.deadline.lock() = is_heartbeat.then(|| Instant::now() + heartbeat::PATIENCE);
        }
    }

    /// The time after which a heartbeat goes on without webhooks and policies. `None` for other writes.
    pub(super) fn deadline(&self) -> Option<Instant> {
        *self.scope.record?.deadline.lock()
    }

    /// Adds a warning to the response.
    pub(super) fn warn(&self, text: String) {
        if let Some(warnings) = self.scope.warnings {
            warnings.add(text);
        }
    }

    /// Like [`Review::forbidden`], with the given Status reason and its HTTP code.
    pub(super) fn denied(&self, reason: Reason, why: &str) -> Status {
        let forbidden = self.forbidden(why);
        let details = forbidden.details().cloned().unwrap_or_default();
        Status::new(reason, forbidden.message()).with_details(details).with_cause("", why, "")
    }

    /// 403 with upstream's wording around the reason.
    pub(super) fn forbidden(&self, reason: impl std::fmt::Display) -> Status {
        let generated = self.object.as_ref().map(|object| object.generate_name()).unwrap_or_default();
        let name = if self.object_name().is_empty() { generated } else { self.object_name() };
        Status::forbidden(&self.scope.resource.group_resource(), name, reason)
    }
}

/// Runs `work` until the deadline of a heartbeat, if there is one.
pub(super) async fn within<T>(deadline: Option<Instant>, work: impl Future<Output = T>) -> Option<T> {
    match deadline {
        Some(deadline) => timeout_at(deadline, work).await.ok(),
        None => Some(work.await),
    }
}

/// An admission plugin. Both phases do nothing by default.
pub(super) trait Plugin: Sync {
    /// The mutating phase.
    fn admit(&self, _review: &mut Review<'_>) -> impl Future<Output = api::Result<()>> + Send {
        std::future::ready(Ok(()))
    }

    /// The validating phase, with the object as it will be stored.
    fn validate(&self, _review: &Review<'_>) -> impl Future<Output = api::Result<()>> + Send {
        std::future::ready(Ok(()))
    }
}
