//! Authorization: runs the authorizers of `--authorization-mode` or `--authorization-config` in order until
//! one decides.
//!
//! It writes nothing and reads only the watch cache, so it may wait for webhooks but never for the store.
//! Members of `system:masters` bypass all authorizers, including webhooks. Privilege escalation checks on
//! RBAC writes are in `admission/rbac_escalation.rs`, which uses [`Authorizer::rules_of`].

mod chain;
mod config;
mod node;
mod rbac;
mod rules;
pub(crate) mod verdict;
mod webhook;

use std::sync::OnceLock;
use std::sync::{Arc, Weak};

use api::meta::status::Status;

pub(crate) use chain::Error;
pub(crate) use rbac::rules_in;
pub(crate) use rules::{Rule, describe, uncovered};

use crate::{
    attributes::Attributes,
    protocol::request::RequestInfo,
    server::Server,
    user::{MASTERS, UserInfo},
};
use chain::Chain;
use config::{Builtin, Mode};
use verdict::{Decision, Verdict};

/// Authorizes a request. A denial is a 403 with upstream's message, or a 500 if an authorizer failed.
pub(crate) async fn authorize(server: &Server, user: &UserInfo, info: &RequestInfo) -> api::Result<()> {
    let authorizer = Authorizer::of(server).ok_or_else(not_ready)?;
    let verdict = authorizer.decide(user, &info.attributes()).await;
    if !verdict.is_allowed() && !verdict.error.is_empty() {
        info.audit.annotate("authorization.k8s.io/reason", "internal error");
        return Err(Status::internal(format!("Internal Server Error: {:?}: {}", info.path, verdict.error)));
    }
    let refusal = (!verdict.is_allowed()).then(|| forbidden(user, info, &verdict.reason));
    let decision = if refusal.is_none() { "allow" } else { "forbid" };
    info.audit.annotate("authorization.k8s.io/decision", decision);
    info.audit.annotate("authorization.k8s.io/reason", verdict.reason);
    refusal.map_or(Ok(()), Err)
}

/// Authorizes `create` for a request with another verb that has the same effect. A constrained impersonator needs it too.
pub(crate) async fn authorize_create(
    server: &Server,
    user: &UserInfo,
    info: &RequestInfo,
) -> api::Result<()> {
    let info = RequestInfo { verb: "create", ..info.clone() };
    if let Some((impersonator, mode)) = user.constraint.as_deref() {
        let verb = format!("impersonate-on:{mode}:create");
        let authorizer = Authorizer::of(server).ok_or_else(not_ready)?;
        if !authorizer.allows(impersonator, &Attributes { verb: &verb, ..info.attributes() }).await {
            return Err(forbidden(impersonator, &info, &format!("impersonation needs the verb {verb:?}")));
        }
    }
    authorize(server, user, &info).await
}

/// The 503 error for requests that arrive before the authorizers are initialized.
pub(crate) fn not_ready() -> Status {
    Status::service_unavailable("the API server is starting, try again")
}

/// The configured authorizers.
pub(crate) struct Authorizer {
    chain: Arc<Chain>,
    rbac: rbac::Rbac,
    /// Weak, because the server owns its authorizer.
    server: Weak<Server>,
}

impl Authorizer {
    /// The server's authorizer. `None` only until `run` has installed it.
    pub(crate) fn of(server: &Server) -> Option<&Arc<Self>> {
        server.extension::<OnceLock<Arc<Self>>>().get()
    }

    /// Makes this the server's authorizer. Only the first call has an effect.
    pub(crate) fn install(self, server: &Server) {
        let _ = server.extension::<OnceLock<Arc<Self>>>().set(Arc::new(self));
    }

    /// Reads the configuration that the flags name.
    pub(crate) async fn new(server: &Arc<Server>) -> Result<Self, Error> {
        let chain = Chain::new(&server.config().flags.authorization, server.metrics().authorization.clone());
        Ok(Self {
            chain: Arc::new(chain.await?),
            rbac: rbac::Rbac::default(),
            server: Arc::downgrade(server),
        })
    }

    /// The reloadable list of authorizers.
    pub(crate) fn chain(&self) -> &Arc<Chain> {
        &self.chain
    }

    /// Decides whether the user may perform the action, with a reason.
    pub(crate) async fn decide(&self, user: &UserInfo, attrs: &Attributes<'_>) -> Verdict {
        if user.in_group(MASTERS) {
            return Verdict::allow("");
        }
        let Some(server) = self.server.upgrade() else {
            return Verdict::deny("the server is stopping");
        };
        let (mut reasons, mut errors) = (Vec::new(), Vec::new());
        for step in self.chain.steps().iter() {
            let verdict = match &step.mode {
                Mode::Builtin(one) => self.run_builtin(*one, &server, user, attrs),
                // Boxed, to keep the future small for servers without webhooks.
                Mode::Webhook(webhook) => Box::pin(webhook.authorize(attrs.spec(user))).await,
            };
            let [allowed, denied] = &step.counters;
            match verdict.decision {
                Decision::Allow => _ = allowed.inc(),
                Decision::Deny => _ = denied.inc(),
                Decision::NoOpinion => {
                    reasons.extend(Some(verdict.reason).filter(|reason| !reason.is_empty()));
                    errors.extend(Some(verdict.error).filter(|error| !error.is_empty()));
                    continue;
                }
            }
            return verdict;
        }
        Verdict { decision: Decision::NoOpinion, reason: reasons.join(", "), error: errors.join(", ") }
    }

    /// Like [`Authorizer::decide`], without the reason. For the server's own permission checks.
    pub(crate) async fn allows(&self, user: &UserInfo, attrs: &Attributes<'_>) -> bool {
        self.decide(user, attrs).await.is_allowed()
    }

    fn run_builtin(&self, one: Builtin, server: &Server, user: &UserInfo, attrs: &Attributes<'_>) -> Verdict {
        match one {
            Builtin::Node => node::authorize(&node::Cached(server), user, attrs),
            Builtin::Rbac => self.rbac.read(server, |index| index.authorize(user, attrs)),
            Builtin::AlwaysAllow => Verdict::allow(""),
            Builtin::AlwaysDeny => Verdict::no_opinion("Everything is forbidden."),
        }
    }

    /// Why the user's RBAC rules are an incomplete list of permissions; empty if they are complete.
    pub(crate) fn incomplete_rules_reason(&self, user: &UserInfo) -> Vec<String> {
        let steps = self.chain.steps();
        let authorizers = steps.iter().filter_map(|step| match step.mode {
            Mode::Builtin(Builtin::Node) if user.node().is_some() => Some("node"),
            Mode::Webhook(_) => Some("webhook"),
            Mode::Builtin(_) => None,
        });
        authorizers.map(|name| format!("{name} authorizer does not support user rule resolution")).collect()
    }

    /// All RBAC rules that apply to the user in the namespace (only cluster-wide ones if it is empty), and an
    /// error for each missing role.
    pub(crate) fn rules_of(&self, user: &UserInfo, namespace: &str) -> (Vec<Arc<Vec<Rule>>>, Vec<String>) {
        match self.server.upgrade() {
            Some(server) => self.rbac.read(&server, |index| index.rules_of(user, namespace)),
            None => (Vec::new(), Vec::new()),
        }
    }
}

/// The 403 error for a request that no authorizer allowed, with upstream's message.
fn forbidden(user: &UserInfo, info: &RequestInfo, reason: &str) -> Status {
    let message = denial_message(user, &info.attributes(), reason);
    if !info.is_resource {
        return Status::forbidden(&api::catalog::GroupResource::default(), "", &message);
    }
    let resource = api::catalog::GroupResource { group: info.group.clone(), resource: info.resource.clone() };
    Status::forbidden(&resource, &info.name, &message)
}

/// Formats the message of a denial:
/// `User "x" cannot get resource "pods" in API group "" in the namespace "y": reason`.
fn denial_message(user: &UserInfo, attrs: &Attributes<'_>, reason: &str) -> String {
    let name = &user.name;
    let mut text = if attrs.is_resource {
        let slash = if attrs.subresource.is_empty() { "" } else { "/" };
        let scope = match attrs.namespace {
            "" => " at the cluster scope".to_owned(),
            namespace => format!(" in the namespace {namespace:?}"),
        };
        format!(
            "User {name:?} cannot {} resource \"{}{slash}{}\" in API group {:?}{scope}",
            attrs.verb, attrs.resource, attrs.subresource, attrs.group
        )
    } else {
        format!("User {name:?} cannot {} path {:?}", attrs.verb, attrs.path)
    };
    if !reason.is_empty() {
        text = format!("{text}: {reason}");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_read_as_upstream() {
        let user = UserInfo::authenticated("bob", Vec::new());
        let check = |attrs: Attributes<'_>, reason: &str, expect: &str| {
            assert_eq!(denial_message(&user, &attrs, reason), expect)
        };
        check(
            Attributes { namespace: "a", subresource: "log", ..Attributes::resource("get", "", "pods") },
            "",
            "User \"bob\" cannot get resource \"pods/log\" in API group \"\" in the namespace \"a\"",
        );
        check(
            Attributes::resource("list", "apps", "deployments"),
            "because",
            "User \"bob\" cannot list resource \"deployments\" in API group \"apps\" at the cluster scope: because",
        );
        check(
            Attributes { verb: "get", path: "/metrics", ..Attributes::default() },
            "",
            "User \"bob\" cannot get path \"/metrics\"",
        );
    }

    #[test]
    fn field_selectors_are_read() {
        let check = |selector: &str, expect: Option<&str>| {
            let attrs = Attributes { field_selector: selector, ..Attributes::default() };
            assert_eq!(attrs.selects("spec.nodeName"), expect, "{selector}");
        };
        check("spec.nodeName=w1", Some("w1"));
        check("status.phase!=Failed,spec.nodeName==w1", Some("w1"));
        check("spec.nodeName!=w1", None);
        check("spec.nodeName=", None);
        check("", None);
    }
}
