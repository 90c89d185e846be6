//! Reads a whole collection: the number of its objects, their metadata, or their quota usage.

use http::Method;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use meta::{Object, rules::resources::Amounts};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::{ACCEPT_METADATA_LIST, Api, Failure, JSON};
use crate::framework::{
    controller::{Answer, Key, MAX_LISTED, Resource},
    inventory::{Inventory, Query},
};

/// Page size of lists. A pod takes tens of kilobytes as a [`Value`].
const PAGE_SIZE: usize = 250;

impl Api {
    pub(super) async fn inventory(&self, query: &Query) -> Result<Answer, Failure> {
        let from = format!("resourceVersion={}&resourceVersionMatch=NotOlderThan", query.since);
        let Some(meter) = &query.meter else {
            return self.count(&format!("{}?{from}", query.path)).await.map(Answer::Inventory);
        };
        let mut sum = Amounts::new();
        let add = |page: Vec<Object>| meter.add(&mut sum, page, Timestamp::now());
        self.each_page(&query.path, format!("{from}&"), JSON, usize::MAX, add).await?;
        Ok(Answer::Inventory(Inventory::Used(sum)))
    }

    pub(super) async fn versions(&self, path: &str) -> Result<Answer, Failure> {
        let number = |text: &str| text.parse::<u64>().unwrap_or(0);
        let version = |one: &Object| (Key::new(one.namespace(), one.name()), number(one.resource_version()));
        let mut objects = Vec::new();
        let add = |page: Vec<Object>| objects.extend(page.iter().map(version));
        let list = number(&self.each_page(path, String::new(), ACCEPT_METADATA_LIST, usize::MAX, add).await?);
        Ok(Answer::Versions { list, objects })
    }

    /// The metadata of the first [`MAX_LISTED`] objects or more, without annotations and managed fields.
    pub(super) async fn list(
        &self,
        resource: &Resource,
        namespace: &str,
    ) -> Result<Vec<ObjectMeta>, Failure> {
        let slim = |one: Object| {
            Some(ObjectMeta {
                annotations: None,
                managed_fields: None,
                ..client::metadata(one.get("metadata")?)
            })
        };
        let mut all = Vec::new();
        let add = |page: Vec<Object>| all.extend(page.into_iter().filter_map(slim));
        self.each_page(&resource.collection(namespace), String::new(), ACCEPT_METADATA_LIST, MAX_LISTED, add)
            .await?;
        Ok(all)
    }

    /// Lists a collection until it has `enough` objects, and returns the list's resourceVersion. `from` is empty, or has
    /// the first page's parameters and a final `&`.
    pub(super) async fn each_page(
        &self,
        path: &str,
        mut from: String,
        accept: &'static str,
        mut enough: usize,
        mut take: impl FnMut(Vec<Object>),
    ) -> Result<String, Failure> {
        loop {
            let path = format!("{path}?{from}limit={PAGE_SIZE}");
            let mut list = self.send(Method::GET, &path, JSON, accept, None).await?;
            let items =
                list.get_mut("items").and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default();
            enough = enough.saturating_sub(items.len());
            take(items.into_iter().filter_map(|item| Object::try_from(item).ok()).collect());
            let text = |field: &str| list["metadata"][field].as_str().unwrap_or_default();
            if enough == 0 || text("continue").is_empty() {
                return Ok(text("resourceVersion").to_owned());
            }
            from = format!("continue={}&", utf8_percent_encode(text("continue"), NON_ALPHANUMERIC));
        }
    }

    /// Lists with `limit=1` and adds `remainingItemCount`.
    async fn count(&self, path: &str) -> Result<Inventory, Failure> {
        let list =
            self.send(Method::GET, &format!("{path}&limit=1"), JSON, ACCEPT_METADATA_LIST, None).await?;
        let shown = list.get("items").and_then(Value::as_array).map_or(0, Vec::len);
        let left = list.pointer("/metadata/remainingItemCount").and_then(Value::as_i64).unwrap_or(0);
        Ok(Inventory::Count(left.saturating_add(i64::try_from(shown).unwrap_or(0))))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::framework::{inventory::Meter, testing::fake_api};

    #[tokio::test]
    async fn versions_are_those_of_all_pages() {
        let api = fake_api(|uri| async move {
            let (name, next) = if uri == "/pods?limit=250" { ("a", "more") } else { ("b", "") };
            let metadata = json!({"namespace": "ns", "name": name, "resourceVersion": "7"});
            json!({"metadata": {"continue": next, "resourceVersion": "9"}, "items": [{"metadata": metadata}]})
        });
        let objects = ["a", "b"].map(|name| (Key::new("ns", name), 7)).to_vec();
        assert_eq!(api.versions("/pods").await.unwrap(), Answer::Versions { list: 9, objects });
    }

    #[tokio::test]
    async fn usage_is_summed_page_by_page() {
        let api = fake_api(|uri| async move {
            let (items, next) = match uri.as_str() {
                "/pods?resourceVersion=7&resourceVersionMatch=NotOlderThan&limit=250" => (2, "a+b="),
                "/pods?continue=a%2Bb%3D&limit=250" => (1, ""),
                other => panic!("{other}"),
            };
            json!({"metadata": {"continue": next}, "items": vec![json!({"metadata": {}}); items]})
        });
        let meter = Some(Meter { resource: "pods".into(), quota: json!({}) });
        let answer = api.inventory(&Query { path: "/pods".into(), since: "7".into(), meter }).await.unwrap();
        let Answer::Inventory(Inventory::Used(used)) = answer else { panic!("{answer:?}") };
        assert_eq!(used["pods"].value(), 3);
    }
}
