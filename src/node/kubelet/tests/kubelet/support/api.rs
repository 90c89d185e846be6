//! An in-memory API server for pod statuses and deletes, and for the objects that test pods refer to.

use std::{collections::HashMap, sync::Arc};

use async_trait::async_trait;
use k8s_openapi::api::{
    core::v1::{ConfigMap, PersistentVolume, PersistentVolumeClaim, Pod, Secret, Service},
    resource::v1::ResourceClaim,
    storage::v1::{CSIDriver, VolumeAttachment},
};
use kubelet::{Result, cluster::Cluster};
use meta::kinds::{ClusterTrustBundle, PodCertificateRequest, PodCertificateRequestSpec};
use parking_lot::Mutex;
use serde_json::{Value, json};

pub(crate) struct Api {
    pods: Mutex<HashMap<String, Pod>>,
    /// The value in the ConfigMap `settings`, and in the immutable one `frozen`.
    pub(crate) greeting: Mutex<String>,
    /// The value in the Secret `keys`.
    pub(crate) password: Mutex<String>,
    /// How many of the next requests for a Secret fail, as in an outage.
    pub(crate) outage: Mutex<u32>,
    /// The local path of the volume of the claim `data`.
    pub(crate) data: Mutex<String>,
    /// The conditions of the claims.
    conditions: Mutex<Value>,
    /// The CSIDriver spec for the volumes of all other claims.
    pub(crate) driver: Mutex<Value>,
    /// The sizes of the volumes and of their claims.
    pub(crate) sizes: Mutex<(&'static str, String)>,
    /// The PodCertificateRequests, whose names are their indexes.
    pub(crate) requests: Mutex<Vec<PodCertificateRequest>>,
    /// If set, status patches are accepted but discarded, and counted here.
    pub(crate) ignored: Mutex<Option<u32>>,
}

impl Default for Api {
    fn default() -> Self {
        Self {
            pods: Mutex::default(),
            greeting: Mutex::new("hello from the map".into()),
            password: Mutex::new("sesame".into()),
            outage: Mutex::default(),
            data: Mutex::default(),
            conditions: Mutex::default(),
            driver: Mutex::new(json!({})),
            sizes: Mutex::new(("1Gi", "1Gi".into())),
            requests: Mutex::default(),
            ignored: Mutex::default(),
        }
    }
}

impl Api {
    pub(crate) fn pod(&self, name: &str) -> Option<Pod> {
        self.pods.lock().get(name).cloned()
    }

    pub(crate) fn put(&self, pod: Pod) -> Pod {
        Self::store(&mut self.pods.lock(), pod)
    }

    fn store(pods: &mut HashMap<String, Pod>, mut pod: Pod) -> Pod {
        let name = pod.metadata.name.clone().unwrap();
        let version = pods.get(&name).and_then(|pod| pod.metadata.resource_version.clone());
        let version = version.map_or(1, |version| version.parse::<u64>().unwrap() + 1);
        pod.metadata.resource_version = Some(version.to_string());
        pods.insert(name, pod.clone());
        pod
    }
}

fn merge(status: &mut Value, patch: &Value) {
    for (key, value) in patch.as_object().unwrap() {
        if key == "conditions" {
            let list = status["conditions"].as_array().cloned().unwrap_or_default();
            let changed = value.as_array().unwrap().iter();
            let mut all: Vec<Value> = changed.filter(|one| one.get("$patch").is_none()).cloned().collect();
            all.extend(
                list.into_iter()
                    .filter(|old| !value.as_array().unwrap().iter().any(|new| new["type"] == old["type"])),
            );
            status["conditions"] = all.into();
        } else if !key.starts_with('$') {
            status[key] = value.clone();
        }
    }
    if let Some(order) = patch["$setElementOrder/conditions"].as_array() {
        let place = |one: &Value| order.iter().position(|other| other["type"] == one["type"]);
        status["conditions"].as_array_mut().unwrap().sort_by_key(place);
    }
}

#[async_trait]
impl Cluster for Api {
    async fn current(&self, pod: &Pod) -> Result<Option<Pod>> {
        Ok(self.pod(pod.metadata.name.as_deref().unwrap()))
    }

    async fn trust_bundles(&self, _: &kube::api::ListParams) -> Result<Vec<ClusterTrustBundle>> {
        Ok(Vec::new())
    }

    async fn request_certificate(&self, _: &Pod, spec: PodCertificateRequestSpec) -> Result<String> {
        let mut all = self.requests.lock();
        all.push(PodCertificateRequest { spec, ..PodCertificateRequest::default() });
        Ok((all.len() - 1).to_string())
    }

    async fn certificate_request(&self, _: &Pod, name: &str) -> Result<Option<PodCertificateRequest>> {
        Ok(self.requests.lock().get(name.parse::<usize>().unwrap()).cloned())
    }

    async fn resource_claim(&self, _: &str, _: &str) -> Result<Option<ResourceClaim>> {
        Ok(None)
    }

    async fn config_map(&self, _: &str, name: &str) -> Result<Option<ConfigMap>> {
        let greeting = self.greeting.lock().clone();
        let map = json!({"metadata": {"name": name}, "data": {"greeting": greeting}, "immutable": name == "frozen"});
        Ok(matches!(name, "settings" | "frozen").then(|| serde_json::from_value(map).unwrap()))
    }

    async fn secret(&self, _: &str, name: &str) -> Result<Option<Secret>> {
        let left = self.outage.lock().checked_sub(1);
        if let Some(left) = left {
            *self.outage.lock() = left;
            let source = Box::new(kube::Error::Service("connection refused".into()).into());
            return Err(kubelet::Error::Api { action: "get a Secret".into(), source });
        }
        let password = k8s_openapi::ByteString(self.password.lock().clone().into_bytes());
        let login = json!({"auths": {"r.io": {"username": "u", "password": "p"}}}).to_string().into_bytes();
        let data = match name {
            "keys" => json!({"password": password}),
            "registry" => json!({".dockerconfigjson": k8s_openapi::ByteString(login)}),
            _ => return Ok(None),
        };
        Ok(Some(serde_json::from_value(json!({"metadata": {"name": name}, "data": data})).unwrap()))
    }

    async fn claim(&self, _: &str, name: &str) -> Result<Option<PersistentVolumeClaim>> {
        let (uid, volume) = if name == "data" {
            ("c1".into(), "pv1".into())
        } else {
            (format!("c-{name}"), format!("pv-{name}"))
        };
        let status = json!({"phase": "Bound", "capacity": {"storage": self.sizes.lock().1},
            "conditions": *self.conditions.lock()});
        let claim =
            json!({"metadata": {"name": name, "uid": uid}, "spec": {"volumeName": volume}, "status": status});
        Ok(Some(serde_json::from_value(claim).unwrap()))
    }

    async fn volume(&self, name: &str) -> Result<Option<PersistentVolume>> {
        let other = match name {
            "pv-nfs" => {
                Some(json!({"claimRef": {"uid": "c-nfs"}, "nfs": {"server": "127.0.0.1", "path": "/export"}}))
            }
            "pv-raw" => Some(
                json!({"claimRef": {"uid": "c-raw"}, "volumeMode": "Block", "local": {"path": *self.data.lock()}}),
            ),
            _ => None,
        };
        if let Some(spec) = other {
            return Ok(Some(
                serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap(),
            ));
        }
        if let Some(claim) = name.strip_prefix("pv-") {
            let secret = json!({"namespace": "storage", "name": "keys"});
            let source = json!({"driver": "folders.example.com", "volumeHandle": claim, "nodeStageSecretRef": secret,
                "volumeAttributes": {"colour": "red"}});
            let spec = json!({"claimRef": {"uid": format!("c-{claim}")}, "csi": source, "accessModes": ["ReadWriteOnce"],
                "mountOptions": ["noatime"], "capacity": {"storage": self.sizes.lock().0}});
            return Ok(Some(
                serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap(),
            ));
        }
        let path = self.data.lock().clone();
        let provisioned = json!({"pv.kubernetes.io/provisioned-by": "trireme.io/local", "trireme.io/provisioned-for": "c1"});
        let spec = json!({"claimRef": {"uid": "c1"}, "local": {"path": path}});
        let volume = json!({"metadata": {"name": name, "annotations": provisioned}, "spec": spec});
        Ok((name == "pv1").then(|| serde_json::from_value(volume).unwrap()))
    }

    async fn csi_driver(&self, name: &str) -> Option<Arc<CSIDriver>> {
        let driver = json!({"metadata": {"name": name}, "spec": *self.driver.lock()});
        Some(Arc::new(serde_json::from_value(driver).unwrap()))
    }

    async fn attachment(&self, name: &str) -> Result<Option<VolumeAttachment>> {
        let spec = json!({"attacher": "folders.example.com", "nodeName": "t1", "source": {}});
        let status = json!({"attached": true, "attachmentMetadata": {"node": "t1"}});
        let attachment = json!({"metadata": {"name": name}, "spec": spec, "status": status});
        Ok(Some(serde_json::from_value(attachment).unwrap()))
    }

    async fn patch_claim_status(&self, _: &PersistentVolumeClaim, patch: &Value) -> Result<()> {
        if let Some(size) = patch["status"]["capacity"]["storage"].as_str() {
            size.clone_into(&mut self.sizes.lock().1);
        }
        self.conditions.lock().clone_from(&patch["status"]["conditions"]);
        Ok(())
    }

    async fn runtime_handler(&self, class: &str) -> Result<Option<String>> {
        Ok(match class {
            "strange" => Some("nobody-has-it".to_owned()),
            "second" => Some("runc-2".to_owned()),
            _ => None,
        })
    }

    fn services(&self) -> Vec<Arc<Service>> {
        Vec::new()
    }

    async fn token(&self, _: &Pod, _: Option<&str>, _: i64) -> Result<String> {
        Ok("a-token".into())
    }

    async fn patch_status(&self, pod: &Pod, patch: &Value) -> Result<Option<Pod>> {
        let mut pods = self.pods.lock();
        let known = pods.get(pod.metadata.name.as_deref().unwrap());
        let Some(known) = known.filter(|known| known.metadata.uid == pod.metadata.uid) else {
            return Ok(None);
        };
        if let Some(count) = self.ignored.lock().as_mut() {
            *count += 1;
            return Ok(Some(known.clone()));
        }
        let mut value = serde_json::to_value(known).unwrap();
        let mut status = value.get("status").cloned().unwrap_or(json!({}));
        merge(&mut status, &patch["status"]);
        value["status"] = status;
        Ok(Some(Self::store(&mut pods, serde_json::from_value(value).unwrap())))
    }

    async fn delete(&self, pod: &Pod) -> Result<()> {
        self.pods.lock().remove(pod.metadata.name.as_deref().unwrap());
        Ok(())
    }
}
