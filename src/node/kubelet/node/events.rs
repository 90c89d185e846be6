//! The Events that announce changes of the Node's conditions, its cordon and its boot ID. Pure.

use client::EventType;
use k8s_openapi::api::core::v1::Node;

/// Each condition with the reasons for the statuses True and False.
const CONDITIONS: [(&str, &str, &str); 4] = [
    ("MemoryPressure", "NodeHasInsufficientMemory", "NodeHasSufficientMemory"),
    ("DiskPressure", "NodeHasDiskPressure", "NodeHasNoDiskPressure"),
    ("PIDPressure", "NodeHasInsufficientPID", "NodeHasSufficientPID"),
    ("Ready", "NodeReady", "NodeNotReady"),
];

/// The reasons that describe a Node's present state.
fn states(node: &Node) -> Vec<&'static str> {
    let conditions = || node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let of_condition = |(kind, holds, does_not_hold): (&str, &'static str, &'static str)| match conditions()
        .find(|one| one.type_ == kind)?
        .status
        .as_str()
    {
        "True" => Some(holds),
        "False" => Some(does_not_hold),
        _ => None,
    };
    let is_cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
    let cordon = if is_cordoned { "NodeNotSchedulable" } else { "NodeSchedulable" };
    CONDITIONS.into_iter().filter_map(of_condition).chain([cordon]).collect()
}

fn boot_id(node: &Node) -> Option<&str> {
    Some(node.status.as_ref()?.node_info.as_ref()?.boot_id.as_str()).filter(|id| !id.is_empty())
}

/// The type, reason and message of each Event for a change. The first change after a start also announces the pressure
/// conditions that have stayed as they were.
pub(super) fn of_change(old: &Node, new: &Node, is_first: bool) -> Vec<(EventType, &'static str, String)> {
    let (name, before) = (new.metadata.name.as_deref().unwrap_or_default(), states(old));
    let is_news = |reason: &&str| !before.contains(reason) || (is_first && reason.starts_with("NodeHas"));
    let changed = states(new).into_iter().filter(is_news);
    let changed =
        changed.map(|reason| (EventType::Normal, reason, format!("Node {name} status is now: {reason}")));
    let rebooted = boot_id(old).zip(boot_id(new)).filter(|(old, new)| old != new);
    let rebooted = rebooted.map(|(_, id)| {
        (EventType::Warning, "Rebooted", format!("Node {name} has been rebooted, boot id: {id}"))
    });
    rebooted.into_iter().chain(changed).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn changes_are_announced_once() {
        let node = |(memory, ready, is_cordoned, boot): (&str, &str, bool, &str)| -> Node {
            let conditions =
                json!([{"type": "MemoryPressure", "status": memory}, {"type": "Ready", "status": ready}]);
            let status = json!({"conditions": conditions, "nodeInfo": {"bootID": boot}});
            let node =
                json!({"metadata": {"name": "w2"}, "spec": {"unschedulable": is_cordoned}, "status": status});
            serde_json::from_value(node).unwrap()
        };
        let well = ("False", "True", false, "a");
        for (old, new, is_first, expect) in [
            (well, well, false, &[][..]),
            (well, well, true, &["NodeHasSufficientMemory"]),
            (well, ("True", "True", true, "a"), false, &["NodeHasInsufficientMemory", "NodeNotSchedulable"]),
            (well, ("Unknown", "Unknown", false, "a"), false, &[]),
            (
                ("Unknown", "Unknown", true, "b"),
                well,
                false,
                &["Rebooted", "NodeHasSufficientMemory", "NodeReady", "NodeSchedulable"],
            ),
        ] {
            let events = of_change(&node(old), &node(new), is_first);
            assert_eq!(
                events.iter().map(|(_, reason, _)| *reason).collect::<Vec<_>>(),
                expect,
                "{old:?} {new:?}"
            );
        }
        assert_eq!(
            of_change(&node(well), &node(well), true)[0].2,
            "Node w2 status is now: NodeHasSufficientMemory"
        );
    }
}
