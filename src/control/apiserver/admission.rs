//! Admission control: the mutating and validating phases of a write.
//!
//! The built-in plugins are listed in a table in upstream's order, one file each. The verbs call [`admit`]
//! between defaulting and validation, and [`validate`] afterwards, for creates, updates, patches, deletes and
//! connects. The server's own writes skip admission.

mod always_pull_images;
mod certificates;
pub(crate) mod config;
mod default_class;
mod default_toleration_seconds;
mod device_admin_access;
mod effect;
mod event_rate_limit;
mod external_ips;
mod host_names;
mod limit_ranger;
mod matching;
mod mutated;
mod namespace_lifecycle;
mod node_restriction;
pub(crate) mod parents;
mod persistent_volume_claim_resize;
mod pod_security;
mod pod_topology_labels;
pub(crate) mod policy;
mod priority;
mod rbac_escalation;
mod request;
pub(crate) mod resource_quota;
pub(crate) mod review;
mod runtime_class;
pub(crate) mod scope;
mod service_account;
mod storage_object_in_use_protection;
mod taint_nodes_by_condition;
mod unreadable;
mod webhook;

use crate::heartbeat;
use futures::future::BoxFuture;
use review::Plugin;
pub(crate) use review::{Operation, Review};

use scope::Scope;

pub(crate) use webhook::Record;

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

/// A plugin's registration: its name in `--enable-admission-plugins`, whether it is enabled by default, and
/// the resources for which it is called.
struct Registration {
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
const SIGNING_REQUESTS: Plurals = &["certificatesigningrequests"];

const fn enabled_by_default(
    name: &'static str,
    plurals: Plurals,
    plugin: &'static dyn DynPlugin,
) -> Registration {
    Registration { name, by_default: true, plurals, plugin }
}

const fn disabled_by_default(
    name: &'static str,
    plurals: Plurals,
    plugin: &'static dyn DynPlugin,
) -> Registration {
    Registration { name, by_default: false, plurals, plugin }
}

/// All plugins, in execution order. Policies and webhooks run after them; ResourceQuota is part of the
/// write's transaction. CertificateRequester, which runs after all mutations, and the plugins of [`MANDATORY`]
/// are registry logic upstream; here they are plugins because only admission knows the user and other objects.
/// Effect and those that begin with Restrict have no upstream counterpart.
const PLUGINS: &[Registration] = &[
    enabled_by_default("NamespaceLifecycle", ALL, &namespace_lifecycle::NamespaceLifecycle),
    enabled_by_default("LimitRanger", &["pods", "persistentvolumeclaims"], &limit_ranger::LimitRanger),
    enabled_by_default("ServiceAccount", PODS, &service_account::ServiceAccount),
    enabled_by_default("NodeRestriction", ALL, &node_restriction::NodeRestriction),
    enabled_by_default("TaintNodesByCondition", &["nodes"], &taint_nodes_by_condition::TaintNodesByCondition),
    disabled_by_default("AlwaysPullImages", PODS, &always_pull_images::AlwaysPullImages),
    enabled_by_default("AllowPrivileged", ALL, &pod_security::AllowPrivileged),
    enabled_by_default("PodSecurity", ALL, &pod_security::PodSecurity),
    disabled_by_default("RestrictPodAuthors", ALL, &pod_security::RestrictAuthors),
    enabled_by_default("Priority", &["pods", "priorityclasses"], &priority::Priority),
    enabled_by_default(
        "DefaultTolerationSeconds",
        PODS,
        &default_toleration_seconds::DefaultTolerationSeconds,
    ),
    disabled_by_default("EventRateLimit", &["events"], &event_rate_limit::EventRateLimit),
    enabled_by_default("DefaultStorageClass", CLAIMS, &default_class::STORAGE),
    enabled_by_default(
        "StorageObjectInUseProtection",
        &["persistentvolumes", "persistentvolumeclaims", "volumeattributesclasses"],
        &storage_object_in_use_protection::StorageObjectInUseProtection,
    ),
    enabled_by_default(
        "PersistentVolumeClaimResize",
        CLAIMS,
        &persistent_volume_claim_resize::PersistentVolumeClaimResize,
    ),
    enabled_by_default("RuntimeClass", PODS, &runtime_class::RuntimeClass),
    enabled_by_default("CertificateApproval", SIGNING_REQUESTS, &certificates::Approval),
    enabled_by_default("CertificateSigning", SIGNING_REQUESTS, &certificates::Signing),
    enabled_by_default("PodCertificateSigning", &["podcertificaterequests"], &certificates::PodSigning),
    enabled_by_default("ClusterTrustBundleAttest", &["clustertrustbundles"], &certificates::Attestation),
    enabled_by_default("CertificateSubjectRestriction", SIGNING_REQUESTS, &certificates::SubjectRestriction),
    enabled_by_default(
        "DeviceAdminAccess",
        &["resourceclaims", "resourceclaimtemplates"],
        &device_admin_access::DeviceAdminAccess,
    ),
    enabled_by_default("RBACEscalation", ALL, &rbac_escalation::RbacEscalation),
    enabled_by_default("Effect", ALL, &effect::Effect),
    enabled_by_default("DefaultIngressClass", &["ingresses"], &default_class::INGRESS),
    disabled_by_default("DenyServiceExternalIPs", &["services"], &external_ips::Deny),
    disabled_by_default("RestrictServiceExternalIPs", &["services"], &external_ips::Restrict),
    disabled_by_default("RestrictHostNames", ALL, &host_names::Restrict),
    enabled_by_default("PodTopologyLabels", &["pods", "bindings"], &pod_topology_labels::PodTopologyLabels),
];

/// Plugins that cannot be disabled, because they prevent privilege escalation.
const MANDATORY: &[&str] =
    &["AllowPrivileged", "DeviceAdminAccess", "PodCertificateSigning", "RBACEscalation"];

/// The names of this server's admission plug-ins, as in `--enable-admission-plugins`.
#[must_use]
pub fn admission_plugins() -> Vec<&'static str> {
    let without_row = [
        "CertificateRequester",
        "MutatingAdmissionPolicy",
        "MutatingAdmissionWebhook",
        "ResourceQuota",
        "ValidatingAdmissionPolicy",
        "ValidatingAdmissionWebhook",
    ];
    PLUGINS.iter().map(|row| row.name).chain(without_row).collect()
}

/// The plug-ins that are called for a write.
fn plugins_for<'a>(scope: &Scope<'a>) -> impl Iterator<Item = &'static dyn DynPlugin> + use<'a> {
    let server = scope.server;
    let plural = scope.resource.plural.as_str();
    let concerns = move |row: &&Registration| row.plurals.is_empty() || row.plurals.contains(&plural);
    let runs = |row: &&Registration| {
        MANDATORY.contains(&row.name) || server.config().admission_enabled(row.name, row.by_default)
    };
    PLUGINS.iter().filter(concerns).filter(runs).map(|row| row.plugin)
}

/// Whether a built-in plug-in may change the object of a write so that it needs its defaults again. Only those for
/// certain resources do that, and not in a status. Policies and webhooks apply the defaults themselves.
pub(crate) fn may_add_fields(scope: &Scope<'_>) -> bool {
    let plural = scope.resource.plural.as_str();
    scope.subresource != "status" && PLUGINS.iter().any(|row| row.plurals.contains(&plural))
}

/// Runs the mutating phase, before validation.
pub(crate) async fn admit(review: &mut Review<'_>) -> api::Result<()> {
    let server = review.scope.server;
    if server.encryption().is_some() {
        unreadable::check(review.scope.namespace, &server.catalog(), server.cache(), server.config())?;
    }
    let new = review.object.as_deref();
    review.begin_phase(new.is_some_and(|new| heartbeat::is_heartbeat(review.user, new, review.old)));
    run(review).await?;
    let policies = policy::Round::invoke(review).await?;
    let webhooks = webhook::Round::invoke(review).await?;
    if policies.changed || webhooks.changed {
        // Plug-ins run again, since policies and webhooks may have added parts that need their defaults.
        let before = review.object.as_deref().cloned();
        run(review).await?;
        policies.reinvoke(review).await?;
        let changed = review.object.as_deref() != before.as_ref();
        webhooks.reinvoke(review, changed).await?;
    }
    Plugin::admit(&certificates::Requester, review).await
}

async fn run(review: &mut Review<'_>) -> api::Result<()> {
    for plugin in plugins_for(review.scope) {
        plugin.admit(review).await?;
    }
    Ok(())
}

/// Runs the validating phase, after validation. Does not change the object.
pub(crate) async fn validate(review: &mut Review<'_>) -> api::Result<()> {
    review.begin_phase(review.deadline().is_some());
    for plugin in plugins_for(review.scope) {
        plugin.validate(review).await?;
    }
    policy::validate(review).await?;
    webhook::validate(review).await
}
