//! Describes one write of an object: its time, its field manager, and each field that it has changed.

use std::collections::{BTreeMap, BTreeSet};

use jiff::{SignedDuration, Timestamp};
use serde_json::Value;

use super::shown;
use crate::{
    object::{is_terminating, items, text},
    report::line,
};

/// The fields that only repeat others.
const IGNORED: [&str; 5] = [
    "apiVersion",
    "kind",
    "metadata.generation",
    "metadata.managedFields",
    "metadata.annotations.kubectl.kubernetes.io/last-applied-configuration",
];
/// The fields that identify the items of a list, if all have one and no two have the same.
const ITEM_KEYS: [&str; 2] = ["name", "type"];
/// The longest time between the entry in `managedFields`, which has whole seconds, and the write.
const MANAGER_LAG: SignedDuration = SignedDuration::from_secs(2);

/// The path of a field. A list's item is a step in brackets.
type Path = Vec<String>;

/// The text for a write from `old` to `new`, where `None` is no object. It is empty if no field has changed.
pub fn describe(time: Timestamp, old: Option<&Value>, new: Option<&Value>) -> String {
    let Some(new) = new else { return format!("{time:.3}  deleted\n") };
    let (before, after) = (old.map(fields).unwrap_or_default(), fields(new));
    let paths = before.keys().chain(after.keys());
    let changed: BTreeSet<&Path> = paths.filter(|path| before.get(*path) != after.get(*path)).collect();
    if changed.is_empty() {
        return String::new();
    }
    let what = match old {
        None => "created",
        Some(old) if is_terminating(new) && !is_terminating(old) => "marked for deletion",
        Some(_) => "changed",
    };
    let by = manager(time, old, new, &changed).map(|name| format!(" by {name}")).unwrap_or_default();
    let (old, new) = (old.cloned().map(shown), shown(new.clone()));
    let (before, after) = (old.as_ref().map(fields).unwrap_or_default(), fields(&new));
    let rows = changed
        .into_iter()
        .map(|path| rows(&name(path), before.get(path).copied(), after.get(path).copied()));
    line(&format!("{time:.3}  {what}{by}")) + &rows.collect::<String>()
}

/// The lines for one field. Of a text with several lines, only those between its equal beginning and end are shown.
fn rows(name: &str, old: Option<&Value>, new: Option<&Value>) -> String {
    let texts =
        [old, new].map(|value| value.and_then(Value::as_str).unwrap_or_default().lines().collect::<Vec<_>>());
    let [before, after] = &texts;
    if before == after || texts.iter().all(|lines| lines.len() < 2) {
        let row = |sign, value: Option<&Value>| value.map(|value| line(&format!("  {sign} {name}: {value}")));
        return row('-', old).into_iter().chain(row('+', new)).collect();
    }
    let head = before.iter().zip(after).take_while(|(a, b)| a == b).count();
    let tail =
        before[head..].iter().rev().zip(after[head..].iter().rev()).take_while(|(a, b)| a == b).count();
    let part = |sign: char, lines: &[&str]| -> String {
        lines[head..lines.len() - tail]
            .iter()
            .map(|text| line(&format!("  {sign}   {}", text.replace('\t', "    "))))
            .collect()
    };
    line(&format!("    {name}, from line {}:", head + 1)) + &part('-', before) + &part('+', after)
}

fn name(path: &Path) -> String {
    path.join(".").replace(".[", "[")
}

/// The values that have no parts, by their paths.
fn fields(object: &Value) -> BTreeMap<Path, &Value> {
    let (mut found, mut left) = (BTreeMap::new(), vec![(Path::new(), object)]);
    while let Some((path, value)) = left.pop() {
        let parts = parts(value);
        if IGNORED.contains(&name(&path).as_str()) {
            continue;
        }
        if parts.is_empty() {
            found.insert(path.clone(), value);
        }
        left.extend(parts.into_iter().map(|(step, part)| ([&path[..], &[step]].concat(), part)));
    }
    found
}

fn parts(value: &Value) -> Vec<(String, &Value)> {
    match value {
        Value::Object(fields) => fields.iter().map(|(key, value)| (key.clone(), value)).collect(),
        Value::Array(all) => {
            let is_key = |key: &&str| {
                all.iter().filter_map(|item| item[*key].as_str()).collect::<BTreeSet<_>>().len() == all.len()
            };
            let key = ITEM_KEYS.into_iter().find(is_key);
            let step = |index: usize, item: &Value| match key.and_then(|key| item[key].as_str()) {
                Some(name) => format!("[{name}]"),
                None => format!("[{index}]"),
            };
            all.iter().enumerate().map(|(index, item)| (step(index, item), item)).collect()
        }
        _ => Vec::new(),
    }
}

/// The field manager of a write, with its subresource. A write that leaves no trace in `managedFields`, such as a
/// deletion or a binding, has none.
fn manager(time: Timestamp, old: Option<&Value>, new: &Value, changed: &BTreeSet<&Path>) -> Option<String> {
    let known = old.map_or(&[][..], |old| items(old, "/metadata/managedFields"));
    let evidence = |entry: &Value| {
        let is_same = |other: &Value| {
            ["manager", "operation", "subresource", "time"].iter().all(|key| other[key] == entry[key])
        };
        let is_recent = text(entry, "/time").parse().is_ok_and(|at| time.duration_since(at) <= MANAGER_LAG);
        (!known.iter().any(is_same), is_recent && changed.iter().any(|path| owns(entry, path)))
    };
    let entries =
        items(new, "/metadata/managedFields").iter().filter(|entry| evidence(entry) != (false, false));
    let entry = entries.max_by_key(|entry| evidence(entry))?;
    Some(match (text(entry, "/manager"), text(entry, "/subresource")) {
        (manager, "") => manager.to_owned(),
        (manager, subresource) => format!("{manager} ({subresource})"),
    })
}

/// Whether an entry of `managedFields` has a field, or a part of the list that it is in.
fn owns(entry: &Value, path: &Path) -> bool {
    let mut steps = path.iter().take_while(|step| !step.starts_with('['));
    steps.try_fold(&entry["fieldsV1"], |fields, step| fields.get(format!("f:{step}"))).is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn entry(manager: &str, second: u8, fields: Value) -> Value {
        json!({"manager": manager, "time": format!("1970-01-01T00:00:{second:02}Z"), "fieldsV1": fields})
    }

    /// The lines for a write at second 10, without that time.
    fn lines(old: Option<Value>, new: Option<Value>) -> Vec<String> {
        let text = describe(Timestamp::from_second(10).unwrap(), old.as_ref(), new.as_ref());
        text.lines().map(|line| line.trim_start_matches("1970-01-01T00:00:10.000Z  ").to_owned()).collect()
    }

    #[test]
    fn changed_fields_are_shown_by_their_paths() {
        let pod = |containers: Value| Some(json!({"spec": {"containers": containers}}));
        let web = |image: &str| json!({"name": "web", "image": image});
        assert_eq!(
            lines(pod(json!([web("v1")])), pod(json!([{"name": "log"}, web("v2")]))),
            [
                "changed",
                "  + spec.containers[log].name: \"log\"",
                "  - spec.containers[web].image: \"v1\"",
                "  + spec.containers[web].image: \"v2\"",
            ]
        );
        assert_eq!(lines(None, pod(json!(["a\u{1b}"]))), ["created", "  + spec.containers[0]: \"a\\u001b\""]);
        assert_eq!(
            (lines(pod(json!([])), pod(json!([]))).len(), lines(pod(json!([])), None)),
            (0, vec!["deleted".into()])
        );
        let file = |text: &str| Some(json!({"data": {"app\u{7}": text}}));
        assert_eq!(
            lines(file("a\nb\nd\n"), file("a\nB\u{1b}\nc\nd\n")),
            ["changed", "    data.app?, from line 2:", "  -   b", "  +   B?", "  +   c"]
        );
    }

    #[test]
    fn a_secret_shows_only_which_values_have_changed() {
        let secret = |value: &str| {
            let metadata = json!({"annotations": {"kapp.k14s.io/original": value}});
            Some(
                json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {"a": value, "b": "hunter0"}}),
            )
        };
        let changed = lines(secret("hunter1\nx"), secret("hunter2\ny"));
        assert_eq!(changed[1..3], ["  - data.a: \"(hidden)\"", "  + data.a: \"(hidden)\""]);
        assert!(
            changed.len() == 5
                && ![changed, lines(None, secret("hunter1"))].concat().concat().contains("hunter")
        );
    }

    #[test]
    fn the_manager_is_the_one_whose_entry_shows_the_write() {
        let object = |replicas: u8, entries: &[Value]| {
            Some(json!({"metadata": {"managedFields": entries}, "spec": {"replicas": replicas}}))
        };
        let (replicas, status) = (|| json!({"f:spec": {"f:replicas": {}}}), || json!({"f:status": {}}));
        let check = |old: &[Value], new: &[Value], expect: &str| {
            assert_eq!(lines(object(1, old), object(2, new))[0], expect)
        };
        let other = entry("other", 10, status());
        check(
            &[entry("helm", 1, replicas())],
            &[entry("helm", 1, status()), entry("hpa", 10, replicas())],
            "changed by hpa",
        );
        let twice_in_a_second = [entry("helm", 10, replicas()), other.clone()];
        check(&twice_in_a_second, &twice_in_a_second, "changed by helm");
        let without_trace = [entry("helm", 1, replicas()), other];
        check(&without_trace, &without_trace, "changed");
    }
}
