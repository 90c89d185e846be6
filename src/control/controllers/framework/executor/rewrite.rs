//! Writes all objects of a resource again with an empty patch. The API server stores only those whose form is outdated.

use futures::{StreamExt, stream};
use http::Method;
use meta::Object;
use serde_json::{Value, json};

use super::{ACCEPT_METADATA, ACCEPT_METADATA_LIST, Api, Failure, JSON, MERGE_PATCH};
use crate::framework::controller::{Key, Resource};

/// Few enough to leave the API server to its other clients.
const CONCURRENT_PATCHES: usize = 8;

fn unless_deleted(result: Result<Value, Failure>) -> Result<Option<Value>, Failure> {
    result.map(Some).or_else(|failure| if failure.code() == 404 { Ok(None) } else { Err(failure) })
}

impl Api {
    pub(super) async fn rewrite(&self, resource: &Resource) -> Result<(), Failure> {
        let path =
            format!("/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{}", resource.group_resource());
        let definition = async || unless_deleted(self.send(Method::GET, &path, JSON, JSON, None).await);
        let mut before = definition().await?;
        // A pass during which the definition changes leaves objects in two versions, so it is repeated.
        loop {
            self.patch_all(resource).await?;
            let Some((old, new)) = before.zip(definition().await?) else { return Ok(()) };
            if let Some(patch) = stored_versions(&old, &new) {
                let status = format!("{path}/status");
                return self.send(Method::PATCH, &status, MERGE_PATCH, JSON, Some(&patch)).await.map(drop);
            }
            before = Some(new);
        }
    }

    /// Tries every object, so that one that is refused does not keep the others outdated. Returns the first failure.
    async fn patch_all(&self, resource: &Resource) -> Result<(), Failure> {
        let patch = async |key: Key| {
            let (path, empty) = (resource.path(&key), json!({}));
            unless_deleted(self.send(Method::PATCH, &path, MERGE_PATCH, ACCEPT_METADATA, Some(&empty)).await)
                .map(drop)
        };
        let patches: Vec<_> = self.keys(resource).await?.into_iter().map(patch).collect();
        let results = stream::iter(patches).buffer_unordered(CONCURRENT_PATCHES);
        results.fold(Ok(()), |first, result| std::future::ready(first.and(result))).await
    }

    /// The names of all objects. They are listed before the first write, because a list's pages expire.
    async fn keys(&self, resource: &Resource) -> Result<Vec<Key>, Failure> {
        let mut keys = Vec::new();
        let add =
            |page: Vec<Object>| keys.extend(page.iter().map(|one| Key::new(one.namespace(), one.name())));
        self.each_page(&resource.collection(""), String::new(), ACCEPT_METADATA_LIST, usize::MAX, add)
            .await?;
        Ok(keys)
    }
}

/// The patch that leaves a definition one stored version; `None` if its spec has changed during the rewrite.
fn stored_versions(before: &Value, after: &Value) -> Option<Value> {
    let is_same =
        ["uid", "generation"].iter().all(|field| before["metadata"][field] == after["metadata"][field]);
    let version = after["spec"]["versions"].as_array()?.iter().find(|version| version["storage"] == true)?;
    let metadata = json!({"resourceVersion": after["metadata"]["resourceVersion"]});
    is_same.then(|| json!({"metadata": metadata, "status": {"storedVersions": [version["name"]]}}))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_versions_shrink_unless_the_definition_has_changed() {
        let versions = json!([{"name": "v1", "storage": false}, {"name": "v2", "storage": true}]);
        let definition =
            |generation: i64| json!({"metadata": {"generation": generation}, "spec": {"versions": versions}});
        assert_eq!(
            stored_versions(&definition(2), &definition(2)).unwrap()["status"]["storedVersions"],
            json!(["v2"])
        );
        assert_eq!(stored_versions(&definition(2), &definition(3)), None);
    }
}
