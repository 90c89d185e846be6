//! The table of controllers: their names and constructors.
//!
//! A controller runs if `--controllers` enables it and its required flags are set.

use std::sync::Arc;

use k8s_openapi::api::{apps::v1::ReplicaSet, core::v1::ReplicationController};

use crate::{
    Config, Error, Flags,
    device_claims::DeviceClaims,
    device_taints::DeviceTaints,
    framework::{controller::Controller, runner::EnabledController},
    gc::GarbageCollector,
    identity::{
        aggregation, bootstrapsigner, csr, pod_certificates, serviceaccount, tokencleaner, tokens,
        trust_bundle,
    },
    migration::Migrator,
    namespace,
    network::{balancer, endpoints, service_cidrs::ServiceCidrs},
    node, resourcequota, volume,
    workload::{autoscaling, cronjob, daemonset, deployment, disruption, job, replicaset, statefulset, ttl},
};

/// One controller: its upstream name and alias for `--controllers`, the name of its event source and work
/// queue, its number of workers, and its constructor, which returns `None` if required flags are missing.
struct Row {
    name: &'static str,
    alias: &'static str,
    source: &'static str,
    workers: fn(&Flags) -> usize,
    make: fn(&Dependencies) -> Constructed,
}

/// The inputs of the constructors.
pub(crate) struct Dependencies<'a> {
    pub(crate) config: &'a Config,
    pub(crate) collector: &'a Arc<GarbageCollector>,
}

type Constructed = Result<Option<Arc<dyn Controller>>, Error>;

fn enabled(controller: impl Controller + 'static) -> Constructed {
    Ok(Some(Arc::new(controller)))
}

/// All controllers.
const CONTROLLERS: &[Row] = &[
    Row {
        name: "deployment-controller",
        alias: "deployment",
        source: "deployment-controller",
        workers: |f| f.concurrent_deployment_syncs,
        make: |_| enabled(deployment::Deployments::default()),
    },
    Row {
        name: "job-controller",
        alias: "job",
        source: "job-controller",
        workers: |f| f.concurrent_job_syncs,
        make: |_| enabled(job::Jobs::default()),
    },
    Row {
        name: "cronjob-controller",
        alias: "cronjob",
        source: "cronjob-controller",
        workers: |f| f.concurrent_cron_job_syncs,
        make: |_| enabled(cronjob::CronJobs::new(jiff::tz::TimeZone::system())),
    },
    Row {
        name: "ttl-after-finished-controller",
        alias: "ttl-after-finished",
        source: "ttl-after-finished-controller",
        workers: |f| f.concurrent_ttl_after_finished_syncs,
        make: |_| enabled(ttl::AfterFinished::default()),
    },
    Row {
        name: "replicaset-controller",
        alias: "replicaset",
        source: "replicaset-controller",
        workers: |f| f.concurrent_replicaset_syncs,
        make: |_| enabled(replicaset::Replicas::<ReplicaSet>::default()),
    },
    Row {
        name: "replicationcontroller-controller",
        alias: "replicationcontroller",
        source: "replication-controller",
        workers: |f| f.concurrent_rc_syncs,
        make: |_| enabled(replicaset::Replicas::<ReplicationController>::default()),
    },
    Row {
        name: "statefulset-controller",
        alias: "statefulset",
        source: "statefulset-controller",
        workers: |f| f.concurrent_statefulset_syncs,
        make: |_| enabled(statefulset::StatefulSets::default()),
    },
    Row {
        name: "daemonset-controller",
        alias: "daemonset",
        source: "daemonset-controller",
        workers: |f| f.concurrent_daemonset_syncs,
        make: |_| enabled(daemonset::DaemonSets::default()),
    },
    Row {
        name: "endpoints-controller",
        alias: "endpoint",
        source: "endpoint-controller",
        workers: |f| f.concurrent_endpoint_syncs,
        make: |_| enabled(endpoints::legacy::Legacy::default()),
    },
    Row {
        name: "endpointslice-controller",
        alias: "endpointslice",
        source: "endpoint-slice-controller",
        workers: |f| f.concurrent_service_endpoint_syncs,
        make: |_| enabled(endpoints::slices::Slices),
    },
    Row {
        name: "endpointslice-mirroring-controller",
        alias: "endpointslicemirroring",
        source: "endpoint-slice-mirroring-controller",
        workers: |f| f.mirroring_concurrent_service_endpoint_syncs,
        make: |_| enabled(endpoints::mirroring::Mirroring),
    },
    Row {
        // To be disabled (-service-lb-controller) where a cloud or MetalLB provides load balancers.
        name: "service-lb-controller",
        alias: "service",
        source: "service-controller",
        // One worker: concurrent syncs could assign a port twice.
        workers: |_| 1,
        make: |_| enabled(balancer::Balancer::default()),
    },
    Row {
        name: "namespace-controller",
        alias: "namespace",
        source: "namespace-controller",
        workers: |f| f.concurrent_namespace_syncs,
        make: |_| enabled(namespace::Namespaces),
    },
    Row {
        name: "persistentvolume-binder-controller",
        alias: "persistentvolume-binder",
        source: "persistentvolume-controller",
        // Several workers, because an unresponsive node blocks one. The resourceVersion precondition keeps a
        // volume from being bound twice.
        workers: |_| 10,
        make: |p| {
            let flags = &p.config.flags.volumes;
            let (provisions, retention) =
                (flags.enable_dynamic_provisioning, flags.deleted_local_volume_retention);
            enabled(volume::binder::Binder { provisions, retention })
        },
    },
    Row {
        name: "persistentvolume-attach-detach-controller",
        alias: "attachdetach",
        source: "attachdetach-controller",
        workers: |_| 10,
        make: |p| {
            enabled(volume::attach::Attacher::new(!p.config.flags.volumes.disable_force_detach_on_timeout))
        },
    },
    Row {
        name: "persistentvolumeclaim-protection-controller",
        alias: "pvc-protection",
        source: "pvc-protection-controller",
        workers: |_| 2,
        make: |_| enabled(volume::protection::Claims::default()),
    },
    Row {
        name: "persistentvolume-protection-controller",
        alias: "pv-protection",
        source: "pv-protection-controller",
        workers: |_| 2,
        make: |_| enabled(volume::protection::Volumes),
    },
    Row {
        name: "volumeattributesclass-protection-controller",
        alias: "vac-protection",
        source: "volumeattributesclass-protection-controller",
        workers: |_| 1,
        make: |_| enabled(volume::protection::AttributesClasses),
    },
    Row {
        name: "ephemeral-volume-controller",
        alias: "ephemeral-volume",
        source: "ephemeral-volume-controller",
        workers: |f| f.volumes.concurrent_ephemeralvolume_syncs,
        make: |_| enabled(volume::ephemeral::Ephemeral),
    },
    Row {
        name: "resourceclaim-controller",
        alias: "resource-claim-controller",
        source: "resource_claim",
        workers: |_| 5,
        make: |_| enabled(DeviceClaims),
    },
    Row {
        name: "service-cidr-controller",
        alias: "service-cidr",
        source: "service-cidr-controller",
        workers: |_| 1,
        make: |_| enabled(ServiceCidrs),
    },
    Row {
        name: "device-taint-eviction-controller",
        alias: "device-taint-eviction",
        source: "device-taint-eviction",
        workers: |_| 4,
        make: |_| enabled(DeviceTaints),
    },
    Row {
        name: "storage-version-migrator-controller",
        alias: "svm",
        source: "storage-version-migrator-controller",
        workers: |_| 2,
        make: |_| enabled(Migrator),
    },
    Row {
        name: "garbage-collector-controller",
        alias: "garbagecollector",
        source: "garbage-collector-controller",
        workers: |f| f.concurrent_gc_syncs,
        make: |p| {
            let collector: Arc<dyn Controller> = p.collector.clone();
            Ok(Some(collector))
        },
    },
    Row {
        name: "disruption-controller",
        alias: "disruption",
        source: "controllermanager",
        workers: |_| 4,
        make: |_| enabled(disruption::Disruption::default()),
    },
    Row {
        name: "horizontal-pod-autoscaler-controller",
        alias: "horizontalpodautoscaling",
        source: "horizontal-pod-autoscaler",
        workers: |f| f.autoscaler.concurrent_horizontal_pod_autoscaler_syncs,
        make: |p| enabled(autoscaling::Autoscaling::new(p.config.flags.autoscaler.clone())),
    },
    Row {
        name: "resourcequota-controller",
        alias: "resourcequota",
        source: "resourcequota-controller",
        workers: |f| f.concurrent_resource_quota_syncs,
        make: |p| enabled(resourcequota::ResourceQuotas::new(p.config.flags.resource_quota_sync_period)),
    },
    Row {
        name: "serviceaccount-controller",
        alias: "serviceaccount",
        source: "serviceaccount-controller",
        workers: |_| 1,
        make: |_| enabled(serviceaccount::ServiceAccounts),
    },
    Row {
        name: "serviceaccount-token-controller",
        alias: "serviceaccount-token",
        source: "serviceaccount-token-controller",
        workers: |f| f.concurrent_serviceaccount_token_syncs,
        make: token_secrets,
    },
    Row {
        // Enabled by `--controllers=*`, unlike upstream, because hosts always join with bootstrap tokens.
        name: "token-cleaner-controller",
        alias: "tokencleaner",
        source: "token-cleaner",
        workers: |_| 1,
        make: |_| enabled(tokencleaner::TokenCleaner),
    },
    Row {
        // Enabled by `--controllers=*`, unlike upstream, because hosts join with bootstrap tokens.
        name: "bootstrap-signer-controller",
        alias: "bootstrapsigner",
        source: "bootstrap-signer",
        workers: |_| 1,
        make: |_| enabled(bootstrapsigner::BootstrapSigner),
    },
    Row {
        name: "root-ca-certificate-publisher-controller",
        alias: "root-ca-cert-publisher",
        source: "root-ca-certificate-publisher",
        workers: |_| 1,
        make: |p| {
            Ok(p.config
                .root_ca
                .clone()
                .map(|bundle| -> Arc<dyn Controller> { Arc::new(serviceaccount::RootCa { bundle }) }))
        },
    },
    Row {
        name: "kube-apiserver-serving-clustertrustbundle-publisher-controller",
        alias: "clustertrustbundle-publisher",
        source: "clustertrustbundle-publisher",
        workers: |_| 1,
        make: |p| {
            p.config.root_ca.as_deref().map_or(Ok(None), |pem| enabled(trust_bundle::Publisher::new(pem)))
        },
    },
    Row {
        name: "podcertificaterequest-cleaner-controller",
        alias: "podcertificaterequest-cleaner",
        source: "podcertificaterequest-cleaner",
        workers: |_| 1,
        make: |_| enabled(pod_certificates::Cleaner::default()),
    },
    Row {
        name: "node-lifecycle-controller",
        alias: "nodelifecycle",
        source: "node-controller",
        workers: |_| 4,
        make: |p| enabled(node::lifecycle::Lifecycle::new(p.config.timing.clone())),
    },
    Row {
        name: "taint-eviction-controller",
        alias: "taint-eviction",
        source: "taint-eviction-controller",
        workers: |_| 8,
        make: |_| enabled(node::eviction::Eviction::default()),
    },
    Row {
        name: "self-fencing-controller",
        alias: "self-fencing",
        source: "self-fencing-controller",
        workers: |_| 4,
        make: |_| enabled(node::fencing::Fencing::default()),
    },
    Row {
        name: "node-ipam-controller",
        alias: "nodeipam",
        source: "cidrAllocator",
        // One worker: concurrent syncs could allocate a CIDR twice.
        workers: |_| 1,
        make: |p| {
            if p.config.ranges.is_empty() {
                Ok(None)
            } else {
                enabled(node::ipam::Ipam::new(p.config.ranges.clone()))
            }
        },
    },
    Row {
        name: "pod-garbage-collector-controller",
        alias: "podgc",
        source: "pod-garbage-collector-controller",
        workers: |_| 1,
        make: |p| {
            let threshold = p.config.flags.terminated_pod_gc_threshold;
            enabled(node::podgc::PodGc { threshold, ..Default::default() })
        },
    },
    Row {
        name: "certificatesigningrequest-approving-controller",
        alias: "csrapproving",
        source: "csrapproving",
        workers: |_| 5,
        make: |p| {
            let root = p.config.root_ca.as_deref();
            let has_kubelet_ca = csr::flags::has_kubelet_ca(&p.config.authorities, root);
            enabled(csr::approving::CsrApprover { has_kubelet_ca })
        },
    },
    Row {
        name: "certificatesigningrequest-signing-controller",
        alias: "csrsigning",
        source: "csrsigning",
        workers: |_| 5,
        make: signing,
    },
    Row {
        name: "certificatesigningrequest-cleaner-controller",
        alias: "csrcleaner",
        source: "csrcleaner",
        workers: |_| 1,
        make: |_| enabled(csr::cleaning::CsrCleaner),
    },
    Row {
        name: "clusterrole-aggregation-controller",
        alias: "clusterrole-aggregation",
        source: "clusterrole-aggregation-controller",
        workers: |_| 1,
        make: |_| enabled(aggregation::Aggregation),
    },
];

fn signing(parts: &Dependencies<'_>) -> Constructed {
    let pairs = &parts.config.authorities;
    if pairs.is_empty() {
        return Ok(None);
    }
    let authority = |(signer, (certificate, key)): (&&'static str, &csr::flags::Pair)| {
        Ok((*signer, csr::signing::Authority::new(certificate, key)?))
    };
    let authorities = pairs.iter().map(authority).collect::<Result<_, Error>>()?;
    enabled(csr::signing::CsrSigner { authorities, duration: parts.config.flags.cluster_signing_duration })
}

fn token_secrets(parts: &Dependencies<'_>) -> Constructed {
    let Some(pem) = &parts.config.token_key else { return Ok(None) };
    let signer = tokens::Signer::new(pem).map_err(|source| Error::TokenKey { source })?;
    enabled(tokens::Tokens { signer, root_ca: parts.config.root_ca.clone() })
}

/// Whether `--controllers` enables this controller.
fn is_wanted(list: &[String], row: &Row) -> bool {
    let named = |prefix: &str| {
        list.iter().any(|w| w.strip_prefix(prefix).is_some_and(|w| w == row.name || w == row.alias))
    };
    if named("-") {
        return false;
    }
    named("") || list.iter().any(|w| w == "*")
}

/// Upstream controllers that are not implemented here. Their names are accepted because existing command
/// lines disable them.
const UNIMPLEMENTED: &str = "bootstrapsigner bootstrap-signer-controller cloud-node-lifecycle cloud-node-lifecycle-controller \
    route node-route-controller ttl ttl-controller persistentvolume-expander persistentvolume-expander-controller \
    storage-version-gc storageversion-garbage-collector-controller \
    legacy-service-account-token-cleaner legacy-serviceaccount-token-cleaner-controller service-cidr-controller \
    validatingadmissionpolicy-status-controller selinux-warning-controller";

/// Checks the value of `--controllers`.
///
/// # Errors
/// Names the first entry that is not a Kubernetes controller.
pub fn check_names(list: &[String]) -> Result<(), String> {
    let is_known = |name: &str| {
        let mut known =
            CONTROLLERS.iter().flat_map(|row| [row.name, row.alias]).chain(UNIMPLEMENTED.split_whitespace());
        name == "*" || name.is_empty() || known.any(|one| one == name)
    };
    match list.iter().map(|word| word.strip_prefix('-').unwrap_or(word)).find(|name| !is_known(name)) {
        Some(name) => Err(format!("--controllers: {name:?} is not in the list of known controllers")),
        None => Ok(()),
    }
}

/// Constructs the controllers that the flags enable.
pub(crate) fn enabled_controllers(parts: &Dependencies<'_>) -> Result<Vec<EnabledController>, Error> {
    let flags = &parts.config.flags;
    if let Err(mistake) = check_names(&flags.controllers) {
        tracing::warn!("{mistake}");
    }
    let mut members = Vec::new();
    for row in CONTROLLERS.iter().filter(|row| is_wanted(&flags.controllers, row)) {
        match (row.make)(parts)? {
            Some(controller) => {
                let workers = (row.workers)(flags).max(1);
                members.push(EnabledController { name: row.source, workers, controller });
            }
            None => {
                tracing::info!(
                    controller = row.name,
                    "controller not started: its required flags are not set"
                )
            }
        }
    }
    Ok(members)
}

#[cfg(test)]
mod tests;
