//! Admission control: the mutating and validating phases of a write.
//!
//! The built-in plugins are listed in a table in upstream's order, one file each. The verbs call [`admit`]
//! between defaulting and validation, and [`validate`] afterwards, for creates, updates, patches, deletes and
//! connects. The server's own writes skip admission.

mod certificates;
mod default_class;
mod default_toleration_seconds;
mod deny_service_external_ips;
mod effect;
mod limit_ranger;
mod matching;
mod namespace_lifecycle;
mod node_restriction;
mod persistent_volume_claim_resize;
mod pod_security;
mod pod_topology_labels;
pub(crate) mod policy;
mod priority;
mod rbac_escalation;
mod request;
pub(crate) mod resource_quota;
mod runtime_class;
mod service_account;
mod storage_object_in_use_protection;
mod taint_nodes_by_condition;
mod unreadable;
mod webhook;

use api::Object;
use api::meta::status::{Reason, Status};
use futures::future::BoxFuture;

use crate::authn::UserInfo;
use crate::authz::Ask;
use crate::verbs::Scope;

pub(crate) use policy::Policies;
pub(crate) use webhook::{Record, Webhooks};

/// The group of webhook configurations and admission policies. Its objects are exempt from webhooks and
/// policies.
const GROUP: &str = "admissionregistration.k8s.io";

/// The operation of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Create,
    Update,
    Delete,
    Connect,
}

/// The attributes of a write under admission.
pub(crate) struct Review<'a> {
    /// The request's scope. `object` and `old` are in the version of its `resource`.
    pub(crate) scope: &'a Scope<'a>,
    /// The requesting user. Writes without a user skip admission.
    pub(crate) user: &'a UserInfo,
    pub(crate) operation: Operation,
    /// Empty for a creation whose name is generated, and for deletions of collections.
    pub(crate) name: &'a str,
    /// The new object; `None` for deletions.
    pub(crate) object: Option<&'a mut Object>,
    /// The existing object; `None` for creations.
    pub(crate) old: Option<&'a Object>,
}

impl Review<'_> {
    /// Whether the write is to this resource (not a subresource of it).
    fn is(&self, group: &str, plural: &str) -> bool {
        self.scope.subresource.is_empty() && self.is_any(group, plural)
    }

    /// Whether the write is to this resource or a subresource of it.
    fn is_any(&self, group: &str, plural: &str) -> bool {
        self.scope.resource.plural == plural && api::catalog::is_same_group(&self.scope.resource.group, group)
    }

    /// The name in the request, or else the object's own name.
    fn object_name(&self) -> &str {
        let own = self.object.as_ref().map(|object| object.name()).unwrap_or_default();
        if self.name.is_empty() { own } else { self.name }
    }

    /// Whether the requesting user is authorized for an additional action.
    async fn allows(&self, ask: &Ask<'_>) -> bool {
        match self.scope.server.authorizer() {
            Some(authorizer) => authorizer.allows(self.user, ask).await,
            None => false,
        }
    }

    /// Adds a warning to the response.
    fn warn(&self, text: String) {
        if let Some(warnings) = self.scope.warnings {
            warnings.add(text);
        }
    }

    /// Like [`Review::forbidden`], with the given Status reason and its HTTP code.
    fn denied(&self, reason: Reason, why: &str) -> Status {
        let forbidden = self.forbidden(why);
        let details = forbidden.details().cloned().unwrap_or_default();
        Status::new(reason, forbidden.message()).with_details(details).with_cause("", why, "")
    }

    /// 403 with upstream's wording around the reason.
    fn forbidden(&self, reason: impl std::fmt::Display) -> Status {
        let generated = self.object.as_ref().map(|object| object.generate_name()).unwrap_or_default();
        let name = if self.object_name().is_empty() { generated } else { self.object_name() };
        Status::forbidden(&self.scope.resource.group_resource(), name, reason)
    }
}

/// An admission plugin. Both phases do nothing by default.
trait Plugin: Sync {
    /// The mutating phase.
    fn admit(&self, _review: &mut Review<'_>) -> impl Future<Output = api::Result<()>> + Send {
        std::future::ready(Ok(()))
    }

    /// The validating phase, with the object as it will be stored.
    fn validate(&self, _review: &Review<'_>) -> impl Future<Output = api::Result<()>> + Send {
        std::future::ready(Ok(()))
    }
}

/// [`Plugin`] as a trait object. Written by hand because `async_trait`'s bounds make rustc prove that the
/// whole server is `Sync` again for each method, which takes a second each time.
trait DynPlugin: Sync {
    fn admit<'a>(&'a self, review: &'a mut Review<'_>) -> BoxFuture<'a, api::Result<()>>;
    fn validate<'a>(&'a self, review: &'a Review<'_>) -> BoxFuture<'a, api::Result<()>>;
}

impl<P: Plugin> DynPlugin for P {
    fn admit<'a>(&'a self, review: &'a mut Review<'_>) -> BoxFuture<'a, api::Result<()>> {
        Box::pin(Plugin::admit(self, review))
    }

    fn validate<'a>(&'a self, review: &'a Review<'_>) -> BoxFuture<'a, api::Result<()>> {
        Box::pin(Plugin::validate(self, review))
    }
}

/// A plugin's registration: its name in `--enable-admission-plugins`, its default, and its resources.
struct Row {
    name: &'static str,
    by_default: bool,
    plurals: Plurals,
    plugin: &'static dyn DynPlugin,
}

/// The resources, in any group, for which a plugin is called. Empty means all.
type Plurals = &'static [&'static str];

const ALL: Plurals = &[];
const PODS: Plurals = &["pods"];
const CLAIMS: Plurals = &["persistentvolumeclaims"];
const REQUESTS: Plurals = &["certificatesigningrequests"];

const fn on(name: &'static str, plurals: Plurals, plugin: &'static dyn DynPlugin) -> Row {
    Row { name, by_default: true, plurals, plugin }
}

const fn off(name: &'static str, plurals: Plurals, plugin: &'static dyn DynPlugin) -> Row {
    Row { name, by_default: false, plurals, plugin }
}

/// All plugins, in execution order. Policies and webhooks run after them; ResourceQuota is part of the
/// write's transaction. CertificateRequester and RBACEscalation are registry logic upstream; here they are
/// plugins because only admission knows the user. Effect has no upstream counterpart.
const PLUGINS: &[Row] = &[
    on("NamespaceLifecycle", ALL, &namespace_lifecycle::NamespaceLifecycle),
    on("LimitRanger", &["pods", "persistentvolumeclaims"], &limit_ranger::LimitRanger),
    on("ServiceAccount", PODS, &service_account::ServiceAccount),
    on("NodeRestriction", ALL, &node_restriction::NodeRestriction),
    on("TaintNodesByCondition", &["nodes"], &taint_nodes_by_condition::TaintNodesByCondition),
    on("PodSecurity", ALL, &pod_security::PodSecurity),
    on("Priority", &["pods", "priorityclasses"], &priority::Priority),
    on("DefaultTolerationSeconds", PODS, &default_toleration_seconds::DefaultTolerationSeconds),
    on("DefaultStorageClass", CLAIMS, &default_class::STORAGE),
    on(
        "StorageObjectInUseProtection",
        &["persistentvolumes", "persistentvolumeclaims"],
        &storage_object_in_use_protection::StorageObjectInUseProtection,
    ),
    on("PersistentVolumeClaimResize", CLAIMS, &persistent_volume_claim_resize::PersistentVolumeClaimResize),
    on("RuntimeClass", PODS, &runtime_class::RuntimeClass),
    on("CertificateRequester", REQUESTS, &certificates::Requester),
    on("CertificateApproval", REQUESTS, &certificates::Approval),
    on("CertificateSigning", REQUESTS, &certificates::Signing),
    on("CertificateSubjectRestriction", REQUESTS, &certificates::SubjectRestriction),
    on("RBACEscalation", ALL, &rbac_escalation::RbacEscalation),
    on("Effect", ALL, &effect::Effect),
    on("DefaultIngressClass", &["ingresses"], &default_class::INGRESS),
    off("DenyServiceExternalIPs", &["services"], &deny_service_external_ips::DenyServiceExternalIps),
    on("PodTopologyLabels", PODS, &pod_topology_labels::PodTopologyLabels),
];

/// Plugins that cannot be disabled, because they prevent privilege escalation.
const ALWAYS: &[&str] = &["CertificateRequester", "RBACEscalation"];

/// The plug-ins that are called for a write.
fn enabled<'a>(scope: &Scope<'a>) -> impl Iterator<Item = &'static dyn DynPlugin> + use<'a> {
    let (server, plural) = (scope.server, scope.resource.plural.as_str());
    let concerns = move |row: &&Row| row.plurals.is_empty() || row.plurals.contains(&plural);
    let runs = |row: &&Row| {
        ALWAYS.contains(&row.name) || server.config().admission_enabled(row.name, row.by_default)
    };
    PLUGINS.iter().filter(concerns).filter(runs).map(|row| row.plugin)
}

/// Runs the mutating phase, before validation.
pub(crate) async fn admit(review: &mut Review<'_>) -> api::Result<()> {
    let server = review.scope.server;
    if server.encryption().is_some() {
        unreadable::check(review.scope.namespace, &server.catalog(), server.cache(), server.config())?;
    }
    run(review).await?;
    let policies = policy::Round::first(review).await?;
    let webhooks = webhook::Round::first(review).await?;
    if policies.changed || webhooks.changed {
        // Plug-ins run again, since policies and webhooks may have added parts that need their defaults.
        let before = review.object.as_deref().cloned();
        run(review).await?;
        policies.second(review).await?;
        let changed = review.object.as_deref() != before.as_ref();
        webhooks.second(review, changed).await?;
    }
    Ok(())
}

async fn run(review: &mut Review<'_>) -> api::Result<()> {
    for plugin in enabled(review.scope) {
        plugin.admit(review).await?;
    }
    Ok(())
}

/// Runs the validating phase, after validation. Does not change the object.
pub(crate) async fn validate(review: &mut Review<'_>) -> api::Result<()> {
    for plugin in enabled(review.scope) {
        plugin.validate(review).await?;
    }
    policy::validate(review).await?;
    webhook::validate(review).await
}
