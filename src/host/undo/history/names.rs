//! Selects archived objects by the words of kubectl: `deploy`, `deployments.apps`, `Deployment/web`.
//!
//! The names of kinds come from the catalog and from archived definitions, so the API need not answer.

use std::{collections::BTreeMap, str::FromStr};

use serde_json::Value;

use crate::object::{Id, items, text};

/// The prefix of the keys of CustomResourceDefinitions.
pub const DEFINITIONS: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/";

/// `KIND[.GROUP][/NAME]`.
#[derive(Clone, Debug)]
pub struct Selector {
    kind: String,
    group: Option<String>,
    pub name: Option<String>,
}

impl FromStr for Selector {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        let (kind, name) = word.split_once('/').map_or((word, None), |(kind, name)| (kind, Some(name)));
        let (kind, group) = kind.split_once('.').map_or((kind, None), |(kind, group)| (kind, Some(group)));
        if kind.is_empty() || name == Some("") {
            return Err("expected KIND or KIND/NAME, such as deployment/web".into());
        }
        Ok(Self {
            kind: kind.to_lowercase(),
            group: group.map(str::to_lowercase),
            name: name.map(str::to_owned),
        })
    }
}

impl Selector {
    /// Whether the store's key may be that of a selected object. Only the stored value can tell for certain.
    pub fn may_select(&self, key: &str) -> bool {
        self.name.as_ref().is_none_or(|name| key.rsplit('/').next() == Some(name))
    }

    /// Whether it selects an object of this identity. `names` are the further names of its kind.
    pub fn selects<'a>(&self, id: &'a Id, names: impl IntoIterator<Item = &'a String>) -> bool {
        self.name.as_ref().is_none_or(|name| *name == id.name)
            && self.group.as_ref().is_none_or(|group| *group == id.group)
            && names.into_iter().chain([&id.kind]).any(|name| name.eq_ignore_ascii_case(&self.kind))
    }
}

/// The plural and the short names of each group and kind.
pub struct Names(BTreeMap<(String, String), Vec<String>>);

impl Names {
    pub fn builtin() -> Self {
        let catalog = api::Catalog::complete();
        let all = catalog.iter().map(|one| {
            let names = one.short_names.iter().chain([&one.plural]).cloned().collect();
            ((one.group.clone(), one.kind.clone()), names)
        });
        Self(all.collect())
    }

    /// Adds the names of a CustomResourceDefinition.
    pub fn define(&mut self, definition: &[u8]) {
        let Ok(definition) = serde_json::from_slice::<Value>(definition) else { return };
        let [group, kind, plural, singular] =
            ["/spec/group", "/spec/names/kind", "/spec/names/plural", "/spec/names/singular"]
                .map(|at| text(&definition, at));
        let short = items(&definition, "/spec/names/shortNames").iter().filter_map(Value::as_str);
        self.0
            .insert((group.into(), kind.into()), short.chain([plural, singular]).map(String::from).collect());
    }

    pub fn selects(&self, selector: &Selector, object: &Value) -> bool {
        let id = Id::of(object);
        selector.selects(&id, self.0.get(&(id.group.clone(), id.kind.clone())).into_iter().flatten())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn objects_are_named_as_in_kubectl() {
        let mut names = Names::builtin();
        let spec = json!({"group": "a.io", "names": {"kind": "Database", "plural": "databases", "shortNames": ["db"]}});
        names.define(json!({"spec": spec}).to_string().as_bytes());
        let objects = [("apps/v1", "Deployment"), ("a.io/v1", "Database"), ("v1", "Secret")]
            .map(|(version, kind)| json!({"apiVersion": version, "kind": kind, "metadata": {"name": "web"}}));
        for (word, expect) in [
            ("deploy/web", "Deployment"),
            ("Deployments.apps", "Deployment"),
            ("deployment/other", ""),
            ("deploy.a.io", ""),
            ("db/web", "Database"),
            ("databases.a.io/web", "Database"),
            ("secret", "Secret"),
        ] {
            let selected = objects.iter().filter(|object| names.selects(&word.parse().unwrap(), object));
            assert_eq!(selected.map(|object| text(object, "/kind")).collect::<String>(), expect, "{word}");
        }
        assert!(["", "/web", "pod/"].iter().all(|word| word.parse::<Selector>().is_err()));
    }
}
