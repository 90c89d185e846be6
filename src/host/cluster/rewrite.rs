//! Makes the cluster write objects again, after a rotation of keys.

use host_base::{Error, Result};
use k8s_openapi::api::core::v1::Secret;
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use meta::kinds::StorageVersionMigration;
use serde_json::json;

/// The StorageVersionMigration of one resource.
pub struct Migration {
    api: Api<StorageVersionMigration>,
    name: String,
}

impl Migration {
    /// Begins to write all objects of a resource, given as `PLURAL.GROUP`, with the present key.
    pub async fn begin(client: &Client, resource: &str) -> Result<Self> {
        let migration = Self { api: Api::all(client.clone()), name: format!("trireme-{resource}") };
        // That of an interrupted run may have used another key.
        migration.delete().await?;
        let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
        let object = json!({"apiVersion": "storagemigration.k8s.io/v1", "kind": "StorageVersionMigration",
            "metadata": {"name": migration.name}, "spec": {"resource": {"group": group, "resource": plural}}});
        let made =
            migration.api.patch(&migration.name, &PatchParams::apply("trireme"), &Patch::Apply(object)).await;
        made.map_err(Error::api(format!("create the StorageVersionMigration {}", migration.name)))?;
        Ok(migration)
    }

    /// Whether all objects were written; `false` if the API does not serve the resource. The error is the reason to wait.
    pub async fn outcome(&self) -> std::result::Result<bool, String> {
        let found = self.api.get(&self.name).await.map_err(|error| error.to_string())?;
        let conditions = found.status.and_then(|status| status.conditions).unwrap_or_default();
        match conditions.iter().find(|one| one.status == "True") {
            Some(one) if one.type_ != "Running" => Ok(one.type_ == "Succeeded"),
            running => {
                let message = running.map(|one| one.message.as_str()).unwrap_or_default();
                Err(format!("the StorageVersionMigration {} has not ended. {message}", self.name))
            }
        }
    }

    pub async fn delete(&self) -> Result<()> {
        match self.api.delete(&self.name, &DeleteParams::default()).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
            done => done
                .map(drop)
                .map_err(Error::api(format!("delete the StorageVersionMigration {}", self.name))),
        }
    }
}

/// Clears the tokens in Secrets, so that the controller manager signs new ones. Returns their names, with a remark on
/// those that cannot be changed.
pub async fn secret_tokens(client: &Client) -> Result<Vec<String>> {
    let selector = ListParams::default().fields("type=kubernetes.io/service-account-token");
    let all = Api::<Secret>::all(client.clone()).list_metadata(&selector).await;
    let mut names = Vec::new();
    for secret in all.map_err(Error::api("list the Secrets of service account tokens"))? {
        let (namespace, name) = (secret.namespace().unwrap_or_default(), secret.name_any());
        let secrets = Api::<Secret>::namespaced(client.clone(), &namespace);
        let patch = Patch::Merge(json!({"data": {"token": null}}));
        let remark = match secrets.patch_metadata(&name, &PatchParams::default(), &patch).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => continue,
            Err(kube::Error::Api(status)) if status.code == 422 => " (immutable: create it again first)",
            done => done
                .map(|_| "")
                .map_err(Error::api(format!("renew the token in the Secret {namespace}/{name}")))?,
        };
        names.push(format!("{namespace}/{name}{remark}"));
    }
    Ok(names)
}
