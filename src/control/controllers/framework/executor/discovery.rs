//! API discovery: the resources that the API server currently serves.

use std::collections::BTreeSet;

use futures::{StreamExt, stream};
use http::Method;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{APIGroup, APIGroupList, APIResource, APIResourceList};
use serde_json::Value;

use super::{Api, Failure, JSON, MAX_CONCURRENT_READS};
use crate::framework::controller::{Answer, Resource, Undiscovered};

impl Api {
    async fn read(&self, path: &str) -> Result<Value, Failure> {
        self.send(Method::GET, path, JSON, JSON, None).await
    }

    /// Returns two lists. The first has every resource that can be listed and deleted, each in the most
    /// preferred API version that serves it. The second has the group versions whose discovery failed.
    pub(crate) async fn discover(&self) -> Result<(Vec<Resource>, Vec<Undiscovered>), Failure> {
        let groups = self.read("/apis").await?;
        let groups: APIGroupList = serde_json::from_value(groups).unwrap_or_default();
        let named = groups.groups.into_iter().flat_map(versions);
        let asked = stream::iter(std::iter::once("v1".to_owned()).chain(named)).map(|version| async move {
            let answer = self.read(&root(&version)).await;
            (version, answer)
        });
        let answers: Vec<_> = asked.buffered(MAX_CONCURRENT_READS).collect().await;
        let (mut found, mut failed) = (Vec::new(), Vec::new());
        for (version, answer) in answers {
            match answer.map(serde_json::from_value::<APIResourceList>) {
                Ok(Ok(list)) => found.extend(resources(&version, list, is_deletable)),
                Ok(Err(error)) => failed.push(Undiscovered::new(&version, &error.to_string())),
                Err(failure) => failed.push(Undiscovered::new(&version, &failure.message())),
            }
        }
        let mut seen = BTreeSet::new();
        found.retain(|resource| seen.insert(resource.group_resource()));
        found.sort();
        Ok((found, failed))
    }

    /// The versions of a named group as `GROUP/VERSION`, the preferred one first.
    pub(super) async fn group_versions(&self, group: &str) -> Result<Vec<String>, Failure> {
        let group = self.read(&format!("/apis/{group}")).await?;
        Ok(versions(serde_json::from_value(group).unwrap_or_default()).collect())
    }

    /// Looks up the resource for `kind`. Tries the versions of `group` in order of preference.
    pub(super) async fn kind(&self, group: &str, kind: &str) -> Result<Answer, Failure> {
        let versions: Vec<String> = match group {
            "" => vec!["v1".to_owned()],
            group => self.group_versions(group).await?,
        };
        for version in versions {
            let list = self.read(&root(&version)).await?;
            let list: APIResourceList = serde_json::from_value(list).unwrap_or_default();
            if let Some(found) = resources(&version, list, |r| r.kind == kind).next() {
                return Ok(Answer::Resources(vec![found], Vec::new()));
            }
        }
        Ok(Answer::Absent)
    }
}

/// A group's versions, the preferred one first.
fn versions(group: APIGroup) -> impl Iterator<Item = String> {
    let others = group.versions.into_iter().map(|v| v.group_version);
    let mut all: Vec<String> =
        group.preferred_version.map(|v| v.group_version).into_iter().chain(others).collect();
    let mut seen = BTreeSet::new();
    all.retain(|version| seen.insert(version.clone()));
    all.into_iter()
}

/// The discovery path of a group version.
fn root(version: &str) -> String {
    let root = if version == "v1" { "/api" } else { "/apis" };
    format!("{root}/{version}")
}

fn is_deletable(resource: &APIResource) -> bool {
    let can = |verb: &str| resource.verbs.iter().any(|v| v == verb);
    can("list") && can("delete")
}

/// The resources of a version for which `wanted` is true, without subresources.
fn resources(
    version: &str,
    list: APIResourceList,
    wanted: impl Fn(&APIResource) -> bool,
) -> impl Iterator<Item = Resource> {
    let (group, version) =
        version.split_once('/').map_or((String::new(), version.to_owned()), |(g, v)| (g.into(), v.into()));
    let wanted = move |r: &APIResource| !r.name.contains('/') && wanted(r);
    list.resources.into_iter().filter(wanted).map(move |r| Resource {
        group: r.group.filter(|g| !g.is_empty()).unwrap_or_else(|| group.clone()).into(),
        version: r.version.filter(|v| !v.is_empty()).unwrap_or_else(|| version.clone()).into(),
        kind: r.kind.into(),
        plural: r.name.into(),
        namespaced: r.namespaced,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn discovery_filters_resources() {
        let check = |wanted: fn(&APIResource) -> bool, expect: &[&str]| {
            let list = json!({"groupVersion": "apps/v1", "resources": [
                {"name": "deployments", "singularName": "", "namespaced": true, "kind": "Deployment", "verbs": ["list", "delete"]},
                {"name": "deployments/status", "singularName": "", "namespaced": true, "kind": "Deployment", "verbs": ["get"]},
                {"name": "reviews", "singularName": "", "namespaced": true, "kind": "Review", "verbs": ["create"]}]});
            let list: APIResourceList = serde_json::from_value(list).unwrap();
            let found: Vec<_> = resources("apps/v1", list, wanted).map(|r| r.collection("ns")).collect();
            assert_eq!(found, expect);
        };
        check(is_deletable, &["/apis/apps/v1/namespaces/ns/deployments"]);
        check(|r| r.kind == "Review", &["/apis/apps/v1/namespaces/ns/reviews"]);
    }

    #[tokio::test]
    async fn a_kind_need_not_be_in_the_preferred_version() {
        let api = crate::framework::testing::fake_api(|path| async move {
            let version = |name: &str| json!({"groupVersion": format!("x/{name}"), "version": name});
            let resource = |name: &str| json!({"name": name, "singularName": "", "namespaced": true, "kind": name, "verbs": ["list", "delete"]});
            match path.as_str() {
                "/apis" => {
                    json!({"groups": [{"name": "x", "versions": [version("v1"), version("v1alpha1")]}]})
                }
                "/apis/x/v1" => json!({"resources": [resource("old")]}),
                "/apis/x/v1alpha1" => json!({"resources": [resource("old"), resource("new")]}),
                _ => json!({"resources": []}),
            }
        });
        let (found, failed) = api.discover().await.unwrap();
        let found: Vec<_> = found.iter().map(|resource| resource.collection("")).collect();
        assert_eq!(found, ["/apis/x/v1/old", "/apis/x/v1alpha1/new"]);
        assert!(failed.is_empty(), "{failed:?}");
    }

    #[test]
    fn the_preferred_version_comes_first_and_once() {
        let group = json!({"name": "x", "versions": [{"groupVersion": "x/v2", "version": "v2"},
            {"groupVersion": "x/v1", "version": "v1"}], "preferredVersion": {"groupVersion": "x/v1", "version": "v1"}});
        let group: APIGroup = serde_json::from_value(group).unwrap();
        assert_eq!(versions(group).collect::<Vec<_>>(), ["x/v1", "x/v2"]);
    }
}
