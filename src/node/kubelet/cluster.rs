//! The API requests that pods need, behind a trait that tests can replace. Watches are started in `lib.rs`.
//!
//! Invariants:
//! - "Not found" is a result, not an error.
//! - A pod is patched or deleted only if its UID still matches.
//! - No error contains Secret data.

pub(crate) mod mirrors;
mod secrets;
mod tokens;

use std::sync::Arc;

use async_trait::async_trait;
use k8s_openapi::api::{
    authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec},
    core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod, Secret, Service, ServiceAccount},
    node::v1::RuntimeClass,
    resource::v1::ResourceClaim,
    storage::v1::{CSIDriver, VolumeAttachment},
};
use kube::api::{Api, DeleteParams, ListParams, ObjectMeta, Patch, PatchParams, PostParams, Preconditions};
use meta::kinds::{ClusterTrustBundle, PodCertificateRequest, PodCertificateRequestSpec};
use serde_json::Value;

use crate::{
    Error,
    error::Result,
    podspec::{name, namespace, spec, uid},
};

/// The API server, as far as running pods requires it.
#[async_trait]
pub trait Cluster: Send + Sync + 'static {
    /// Gets a ConfigMap; `None` if it does not exist.
    async fn config_map(&self, namespace: &str, name: &str) -> Result<Option<ConfigMap>>;
    /// Gets a Secret; `None` if it does not exist.
    async fn secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>>;
    /// Gets a PersistentVolumeClaim; `None` if it does not exist.
    async fn claim(&self, namespace: &str, name: &str) -> Result<Option<PersistentVolumeClaim>>;
    /// Gets a ResourceClaim; `None` if it does not exist.
    async fn resource_claim(&self, namespace: &str, name: &str) -> Result<Option<ResourceClaim>>;
    /// Gets a PersistentVolume; `None` if it does not exist.
    async fn volume(&self, name: &str) -> Result<Option<PersistentVolume>>;
    /// The cached CSIDriver object of a driver, if it has one.
    async fn csi_driver(&self, name: &str) -> Option<Arc<CSIDriver>>;
    /// Gets a VolumeAttachment; `None` if it does not exist or belongs to another node.
    async fn attachment(&self, name: &str) -> Result<Option<VolumeAttachment>>;
    /// Gets the handler of a RuntimeClass; `None` if the class does not exist.
    async fn runtime_handler(&self, class: &str) -> Result<Option<String>>;
    /// All cached Services, for the service environment variables.
    fn services(&self) -> Vec<Arc<Service>>;
    /// A service account token bound to the pod. It is cached and renewed well before it expires.
    async fn token(&self, pod: &Pod, audience: Option<&str>, seconds: i64) -> Result<String>;
    /// Lists ClusterTrustBundles.
    async fn trust_bundles(&self, query: &ListParams) -> Result<Vec<ClusterTrustBundle>>;
    /// Creates a PodCertificateRequest, with the UID of the pod's service account. Returns its name.
    async fn request_certificate(&self, pod: &Pod, spec: PodCertificateRequestSpec) -> Result<String>;
    /// Gets one of the pod's PodCertificateRequests; `None` if it does not exist.
    async fn certificate_request(&self, pod: &Pod, name: &str) -> Result<Option<PodCertificateRequest>>;
    /// Gets the pod of this name by a linearizable read; `None` if it does not exist or belongs to another node.
    async fn current(&self, pod: &Pod) -> Result<Option<Pod>>;
    /// Patches the pod's status and returns the updated pod; `None` if the pod no longer exists.
    async fn patch_status(&self, pod: &Pod, patch: &Value) -> Result<Option<Pod>>;
    /// Applies a merge patch to the status of a claim.
    async fn patch_claim_status(&self, claim: &PersistentVolumeClaim, patch: &Value) -> Result<()>;
    /// Deletes the pod with a grace period of zero. Succeeds if the pod is already deleted or replaced.
    async fn delete(&self, pod: &Pod) -> Result<()>;
}

/// The implementation of [`Cluster`] for a real API server.
pub struct ApiCluster {
    kube: kube::Client,
    services: client::Informer<Service>,
    drivers: client::Informer<CSIDriver>,
    tokens: tokens::Tokens,
}

impl ApiCluster {
    /// Sends requests through `kube`, and reads Services and CSIDrivers from informers.
    #[must_use]
    pub fn new(
        kube: kube::Client,
        services: client::Informer<Service>,
        drivers: client::Informer<CSIDriver>,
    ) -> Self {
        Self { kube, services, drivers, tokens: tokens::Tokens::default() }
    }

    fn pods(&self, pod: &Pod) -> Api<Pod> {
        Api::namespaced(self.kube.clone(), namespace(pod))
    }
}

/// Whether the API server responded with this HTTP status code.
pub(crate) fn has_status_code(error: &kube::Error, code: u16) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == code)
}

#[async_trait]
impl Cluster for ApiCluster {
    async fn config_map(&self, namespace: &str, name: &str) -> Result<Option<ConfigMap>> {
        let api: Api<ConfigMap> = Api::namespaced(self.kube.clone(), namespace);
        api.get_opt(name).await.map_err(Error::api(format!("get configmap {namespace}/{name}")))
    }

    async fn secret(&self, namespace: &str, name: &str) -> Result<Option<Secret>> {
        secrets::get(&self.kube, namespace, name).await
    }

    async fn claim(&self, namespace: &str, name: &str) -> Result<Option<PersistentVolumeClaim>> {
        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.kube.clone(), namespace);
        api.get_opt(name).await.map_err(Error::api(format!("get persistentvolumeclaim {namespace}/{name}")))
    }

    async fn resource_claim(&self, namespace: &str, name: &str) -> Result<Option<ResourceClaim>> {
        let api: Api<ResourceClaim> = Api::namespaced(self.kube.clone(), namespace);
        api.get_opt(name).await.map_err(Error::api(format!("get resourceclaim {namespace}/{name}")))
    }

    async fn volume(&self, name: &str) -> Result<Option<PersistentVolume>> {
        let api: Api<PersistentVolume> = Api::all(self.kube.clone());
        api.get_opt(name).await.map_err(Error::api(format!("get persistentvolume {name}")))
    }

    async fn csi_driver(&self, name: &str) -> Option<Arc<CSIDriver>> {
        self.drivers.synced().await;
        self.drivers.get("", name)
    }

    async fn attachment(&self, name: &str) -> Result<Option<VolumeAttachment>> {
        let api: Api<VolumeAttachment> = Api::all(self.kube.clone());
        match api.get(name).await {
            Ok(attachment) => Ok(Some(attachment)),
            // The node authorizer responds 403 for a VolumeAttachment that does not exist.
            Err(error) if has_status_code(&error, 404) || has_status_code(&error, 403) => Ok(None),
            Err(error) => Err(Error::api(format!("get volumeattachment {name}"))(error)),
        }
    }

    async fn runtime_handler(&self, class: &str) -> Result<Option<String>> {
        let api: Api<RuntimeClass> = Api::all(self.kube.clone());
        let found = api.get_opt(class).await.map_err(Error::api(format!("get runtimeclass {class}")))?;
        Ok(found.map(|class| class.handler))
    }

    fn services(&self) -> Vec<Arc<Service>> {
        self.services.list()
    }

    async fn token(&self, pod: &Pod, audience: Option<&str>, seconds: i64) -> Result<String> {
        let spec = spec(pod);
        let account =
            spec.service_account_name.as_deref().filter(|name| !name.is_empty()).unwrap_or("default");
        let bound = BoundObjectReference {
            api_version: Some("v1".into()),
            kind: Some("Pod".into()),
            name: Some(name(pod).to_owned()),
            uid: Some(uid(pod).to_owned()),
        };
        let request = TokenRequest {
            spec: TokenRequestSpec {
                audiences: audience.map(str::to_owned).into_iter().collect(),
                bound_object_ref: Some(bound),
                expiration_seconds: Some(seconds),
            },
            ..TokenRequest::default()
        };
        let accounts: Api<ServiceAccount> = Api::namespaced(self.kube.clone(), namespace(pod));
        let ask = secrets::token(&self.kube, accounts.resource_url(), account, &request);
        self.tokens.get((uid(pod).to_owned(), audience.map(str::to_owned), seconds), ask).await
    }

    async fn trust_bundles(&self, query: &ListParams) -> Result<Vec<ClusterTrustBundle>> {
        let list = Api::<ClusterTrustBundle>::all(self.kube.clone()).list(query).await;
        Ok(list.map_err(Error::api("list clustertrustbundles"))?.items)
    }

    async fn request_certificate(&self, pod: &Pod, mut spec: PodCertificateRequestSpec) -> Result<String> {
        let (accounts, account) = (
            Api::<ServiceAccount>::namespaced(self.kube.clone(), namespace(pod)),
            &spec.service_account_name,
        );
        let account = accounts
            .get_metadata(account)
            .await
            .map_err(Error::api(format!("get serviceaccount {account}")))?;
        spec.service_account_uid = account.metadata.uid.unwrap_or_default();
        let metadata = ObjectMeta { generate_name: Some("req-".into()), ..ObjectMeta::default() };
        let (api, request) = (
            Api::namespaced(self.kube.clone(), namespace(pod)),
            PodCertificateRequest { metadata, spec, status: None },
        );
        let created = api.create(&PostParams::default(), &request).await;
        Ok(created.map_err(Error::api("create a podcertificaterequest"))?.metadata.name.unwrap_or_default())
    }

    /// A list, because the node authorizer answers a get with 403 both for a new request and for a deleted one.
    async fn certificate_request(&self, pod: &Pod, name: &str) -> Result<Option<PodCertificateRequest>> {
        let fields = format!(
            "metadata.name={name},spec.nodeName={}",
            spec(pod).node_name.as_deref().unwrap_or_default()
        );
        let api = Api::<PodCertificateRequest>::namespaced(self.kube.clone(), namespace(pod));
        let list = api.list(&ListParams::default().fields(&fields)).await;
        Ok(list.map_err(Error::api(format!("get podcertificaterequest {name}")))?.items.pop())
    }

    async fn current(&self, pod: &Pod) -> Result<Option<Pod>> {
        match self.pods(pod).get(name(pod)).await {
            Ok(pod) => Ok(Some(pod)),
            // The node authorizer responds 403 for a pod that is not bound to this node.
            Err(error) if has_status_code(&error, 404) || has_status_code(&error, 403) => Ok(None),
            Err(error) => Err(Error::api(format!("get pod {}", name(pod)))(error)),
        }
    }

    async fn patch_status(&self, pod: &Pod, patch: &Value) -> Result<Option<Pod>> {
        if mirrors::is_static(pod) {
            return mirrors::patch_status(&self.kube, pod, patch).await.map(Some);
        }
        let params = PatchParams::default();
        match self.pods(pod).patch_status(name(pod), &params, &Patch::Strategic(patch)).await {
            Ok(pod) => Ok(Some(pod)),
            // 409: the pod was replaced by another of the same name (the UID in the patch differs).
            Err(error) if has_status_code(&error, 404) || has_status_code(&error, 409) => Ok(None),
            Err(error) => Err(Error::api(format!("patch the status of pod {}", name(pod)))(error)),
        }
    }

    async fn patch_claim_status(&self, claim: &PersistentVolumeClaim, patch: &Value) -> Result<()> {
        let part = |text: &Option<String>| text.clone().unwrap_or_default();
        let (space, name) = (part(&claim.metadata.namespace), part(&claim.metadata.name));
        let api: Api<PersistentVolumeClaim> = Api::namespaced(self.kube.clone(), &space);
        let patched = api.patch_status(&name, &PatchParams::default(), &Patch::Merge(patch)).await;
        patched
            .map(drop)
            .map_err(Error::api(format!("patch the status of persistentvolumeclaim {space}/{name}")))
    }

    async fn delete(&self, pod: &Pod) -> Result<()> {
        delete(&self.pods(pod), pod).await
    }
}

/// Deletes a pod with a grace period of zero.
async fn delete(api: &Api<Pod>, pod: &Pod) -> Result<()> {
    let preconditions = Preconditions { uid: pod.metadata.uid.clone(), resource_version: None };
    let params = DeleteParams {
        grace_period_seconds: Some(0),
        preconditions: Some(preconditions),
        ..DeleteParams::default()
    };
    match api.delete(name(pod), &params).await {
        Ok(_) => Ok(()),
        Err(error) if has_status_code(&error, 404) || has_status_code(&error, 409) => Ok(()),
        Err(error) => Err(Error::api(format!("delete pod {}", name(pod)))(error)),
    }
}
