//! Counts the objects of a collection or sums their quota usage.

use http::Method;
use jiff::Timestamp;
use meta::{Object, rules::resources::Amounts};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::{ACCEPT_METADATA_LIST, Api, Failure, JSON};
use crate::framework::{
    controller::Answer,
    inventory::{Inventory, Query},
};

/// Page size of lists. A pod takes tens of kilobytes as a [`Value`].
const PAGE_SIZE: usize = 250;

impl Api {
    pub(super) async fn inventory(&self, query: &Query) -> Result<Answer, Failure> {
        let mut from = format!("resourceVersion={}&resourceVersionMatch=NotOlderThan", query.since);
        let Some(meter) = &query.meter else {
            return self.count(&format!("{}?{from}", query.path)).await.map(Answer::Inventory);
        };
        let mut sum = Amounts::new();
        loop {
            let path = format!("{}?{from}&limit={PAGE_SIZE}", query.path);
            let mut list = self.send(Method::GET, &path, JSON, JSON, None).await?;
            let items = list.get_mut("items").and_then(Value::as_array_mut).map(std::mem::take);
            let objects = items.into_iter().flatten().filter_map(|item| Object::try_from(item).ok());
            meter.add(&mut sum, objects, Timestamp::now());
            match list.pointer("/metadata/continue").and_then(Value::as_str) {
                None | Some("") => return Ok(Answer::Inventory(Inventory::Used(sum))),
                Some(token) => from = format!("continue={}", utf8_percent_encode(token, NON_ALPHANUMERIC)),
            }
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
