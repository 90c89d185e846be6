//! Removes repeated owner references, with a warning.

use crate::admission::scope::Scope;
use api::Object;
use serde_json::Value;
use std::collections::HashSet;

/// Keeps the first of all owner references that are equal in every field.
pub(super) fn deduplicate(scope: &Scope<'_>, object: &mut Object) {
    if let Some((warning, warnings)) = remove_duplicates(object).zip(scope.warnings) {
        warnings.add(warning);
    }
}

/// Returns the warning, if any reference was removed.
fn remove_duplicates(object: &mut Object) -> Option<String> {
    let owners = object.get_mut("metadata.ownerReferences").and_then(Value::as_array_mut);
    let owners = owners.filter(|owners| owners.len() > 1)?;
    let (mut seen, mut repeated) = (HashSet::new(), Vec::new());
    owners.retain(|owner| {
        let is_first = seen.insert(owner.clone());
        if !is_first {
            repeated.push(owner["uid"].as_str().unwrap_or_default().to_owned());
        }
        is_first
    });
    (!repeated.is_empty()).then(|| {
        format!(
            "metadata.ownerReferences: removed repeated references with these UIDs: {}",
            repeated.join(", ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The references that stay, and the UIDs in the warning, are those that kube-apiserver 1.34 answered.
    #[test]
    fn only_equal_references_are_removed() {
        let check = |owners: &[&Value], kept: usize, uids: Option<&str>| {
            let mut object = Object::try_from(json!({"metadata": {"ownerReferences": owners}})).unwrap();
            let why = "metadata.ownerReferences: removed repeated references with these UIDs";
            assert_eq!(remove_duplicates(&mut object), uids.map(|uids| format!("{why}: {uids}")));
            assert_eq!(object.get("metadata.ownerReferences"), Some(&json!(owners[..kept])));
        };
        let [a, renamed, b] =
            [("a", "1"), ("b", "1"), ("a", "2")].map(|(name, uid)| json!({"name": name, "uid": uid}));
        check(&[&a, &a], 1, Some("1"));
        check(&[&a, &a, &a], 1, Some("1, 1"));
        check(&[&a, &b, &a, &b], 2, Some("1, 2"));
        check(&[&a, &renamed], 2, None);
    }
}
