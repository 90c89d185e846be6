//! Maintains the Dangling condition of FlowSchemas: whether the referenced priority level is missing.

use std::sync::Arc;

use api::{Object, meta::condition};
use tokio_util::sync::CancellationToken;

use super::{GROUP, KINDS};
use crate::{background::derived_status, server::Server};

const DANGLING: &str = "Dangling";

/// Sets the condition until `stop`.
pub(crate) async fn run(server: Arc<Server>, stop: CancellationToken) {
    // Wait for bootstrap, or schemas could be marked dangling just before their levels are created.
    if stop.run_until_cancelled(server.started().cancelled()).await.is_none() {
        return;
    }
    let [schemas, levels] = KINDS.map(|plural| server.resource(GROUP, plural));
    let check = |schema: Object| {
        let found = server.cached_get(&levels, "", level(&schema)).is_some();
        with_dangling_condition(schema, found)
    };
    derived_status::run(&server, [schemas, levels.clone()], &stop, check).await;
}

fn level(schema: &Object) -> &str {
    schema.str_at("spec.priorityLevelConfiguration.name")
}

/// Sets the Dangling condition of a FlowSchema.
fn with_dangling_condition(mut schema: Object, found: bool) -> Object {
    let (reason, so) =
        if found { ("Found", "and it exists") } else { ("NotFound", "but there is no such object") };
    let name = level(&schema);
    let message =
        format!("This FlowSchema references the PriorityLevelConfiguration object named {name:?} {so}");
    condition::set(&mut schema, 0, DANGLING, !found, reason, &message);
    schema
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_missing_level_is_reported() {
        let schema =
            json!({"metadata": {"name": "a"}, "spec": {"priorityLevelConfiguration": {"name": "gone"}}});
        let schema = with_dangling_condition(Object::try_from(schema).unwrap(), false);
        assert!(condition::holds(&schema, DANGLING));
        assert!(
            schema.list_at("status.conditions")[0]["message"]
                .as_str()
                .unwrap()
                .contains("named \"gone\" but")
        );
        let again = with_dangling_condition(schema.clone(), false);
        assert_eq!(again, schema, "nothing changes, its time included");
        assert!(!condition::holds(&with_dangling_condition(schema, true), DANGLING));
    }
}
