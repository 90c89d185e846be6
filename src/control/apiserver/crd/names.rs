//! Resolves name conflicts between the CRDs of a group and sets their conditions, with Kubernetes' reasons
//! and messages.
//!
//! Invariants:
//! - A name in `status.acceptedNames` belongs to that CRD until the CRD releases it or is deleted.
//! - An established CRD stays established.

use api::meta::condition::holds;
use api::{Object, Resource};
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

/// The names of a CRD's resource and kind.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Names {
    pub(super) plural: String,
    pub(super) singular: String,
    pub(super) kind: String,
    pub(super) list_kind: String,
    pub(super) short_names: Vec<String>,
    pub(super) categories: Vec<String>,
}

impl Names {
    /// The names in `spec.names`, with defaults for a CRD that was stored without them.
    pub(super) fn wanted(definition: &Object) -> Self {
        let mut names = Self::read(definition, "spec.names");
        let defaults = [names.kind.to_lowercase(), format!("{}List", names.kind)];
        for (name, default) in [&mut names.singular, &mut names.list_kind].into_iter().zip(defaults) {
            if name.is_empty() {
                *name = default;
            }
        }
        names
    }

    /// Reads `spec.names` or `status.acceptedNames`.
    pub(super) fn read(definition: &Object, path: &str) -> Self {
        let text = |field: &str| definition.str_at(&format!("{path}.{field}")).to_owned();
        let list = |field: &str| {
            let values = definition.list_at(&format!("{path}.{field}")).iter();
            values.filter_map(Value::as_str).map(str::to_owned).collect()
        };
        Names {
            plural: text("plural"),
            singular: text("singular"),
            kind: text("kind"),
            list_kind: text("listKind"),
            short_names: list("shortNames"),
            categories: list("categories"),
        }
    }

    /// The names of a built-in resource.
    pub(super) fn of(resource: &Resource) -> Self {
        Names {
            plural: resource.plural.clone(),
            singular: resource.singular.clone(),
            kind: resource.kind.clone(),
            list_kind: resource.list_kind.clone(),
            short_names: resource.short_names.clone(),
            categories: Vec::new(),
        }
    }

    /// The names of the resource, and those of the kind.
    fn by_class(&self) -> [Vec<&str>; 2] {
        let resources = [&self.plural, &self.singular].into_iter().chain(&self.short_names).collect();
        [resources, vec![&self.kind, &self.list_kind]].map(|names: Vec<&String>| {
            names.into_iter().map(String::as_str).filter(|name| !name.is_empty()).collect()
        })
    }

    fn to_value(&self) -> Value {
        let mut map = Map::new();
        map.insert("plural".into(), self.plural.as_str().into());
        map.insert("kind".into(), self.kind.as_str().into());
        for (field, text) in [("singular", &self.singular), ("listKind", &self.list_kind)] {
            if !text.is_empty() {
                map.insert(field.into(), text.as_str().into());
            }
        }
        for (field, list) in [("shortNames", &self.short_names), ("categories", &self.categories)] {
            if !list.is_empty() {
                map.insert(field.into(), json!(list));
            }
        }
        Value::Object(map)
    }
}

/// The names in a group that other resources hold.
#[derive(Clone, Debug, Default)]
pub(super) struct Taken {
    resources: BTreeSet<String>,
    kinds: BTreeSet<String>,
}

/// The holders of all names. Plural, singular and short names conflict with each other, as do kinds and list kinds.
#[derive(Debug, Default)]
pub(super) struct Holders {
    /// Each entry has a group, a name and its holder.
    resources: BTreeSet<[String; 3]>,
    kinds: BTreeSet<[String; 3]>,
}

impl Holders {
    /// Records that `holder` has these names, or no longer has them.
    pub(super) fn set(&mut self, group: &str, holder: &str, names: &Names, is_held: bool) {
        for (entries, names) in [&mut self.resources, &mut self.kinds].into_iter().zip(names.by_class()) {
            for entry in names.into_iter().map(|name| [group, name, holder].map(String::from)) {
                if is_held {
                    entries.insert(entry);
                } else {
                    entries.remove(&entry);
                }
            }
        }
    }

    /// Those of the `wanted` names that others than `holder` have.
    pub(super) fn taken(&self, group: &str, holder: &str, wanted: &Names) -> Taken {
        let taken = |entries: &BTreeSet<[String; 3]>, names: Vec<&str>| {
            let is_taken = |name: &&str| {
                let from = entries.range([group, name, ""].map(String::from)..);
                from.take_while(|entry| entry[..2] == [group, name]).any(|[.., other]| other != holder)
            };
            names.into_iter().filter(is_taken).map(String::from).collect()
        };
        let [resources, kinds] = wanted.by_class();
        Taken { resources: taken(&self.resources, resources), kinds: taken(&self.kinds, kinds) }
    }
}

/// Why a CRD does not get all its requested names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Conflict {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

/// The names that a CRD holds from now on, and the conflict if it does not get all of them.
pub(super) fn decide(wanted: &Names, held: &Names, taken: &Taken) -> (Names, Option<Conflict>) {
    let mut now = Names { categories: wanted.categories.clone(), ..held.clone() };
    let mut conflict = None;
    let in_use = |name: &str| format!("{name:?} is already in use");
    let mut give = |now: &mut String, wanted: &String, taken: &BTreeSet<String>, reason| {
        if now != wanted && taken.contains(wanted) {
            conflict = Some(Conflict { reason, message: in_use(wanted) });
        } else {
            now.clone_from(wanted);
        }
    };
    give(&mut now.plural, &wanted.plural, &taken.resources, "PluralConflict");
    give(&mut now.singular, &wanted.singular, &taken.resources, "SingularConflict");
    let short = wanted.short_names.iter().filter(|name| taken.resources.contains(*name));
    let short: Vec<String> = short.map(|name| in_use(name)).collect();
    let short = match short.as_slice() {
        [] => {
            now.short_names.clone_from(&wanted.short_names);
            None
        }
        _ if held.short_names == wanted.short_names => None,
        [one] => Some(one.clone()),
        several => Some(format!("[{}]", several.join(", "))),
    };
    let mut kinds = None;
    let mut give = |now: &mut String, wanted: &String, reason| {
        if now != wanted && taken.kinds.contains(wanted) {
            kinds = Some(Conflict { reason, message: in_use(wanted) });
        } else {
            now.clone_from(wanted);
        }
    };
    give(&mut now.kind, &wanted.kind, "KindConflict");
    give(&mut now.list_kind, &wanted.list_kind, "ListKindConflict");
    let short = short.map(|message| Conflict { reason: "ShortNamesConflict", message });
    (now, kinds.or(short).or(conflict))
}

/// Updates a CRD's accepted names and conditions.
pub(super) fn accept(mut definition: Object, taken: &Taken) -> Object {
    let wanted = Names::wanted(&definition);
    let held = Names::read(&definition, "status.acceptedNames");
    let (names, conflict) = decide(&wanted, &held, taken);
    definition.set("status.acceptedNames", names.to_value());
    let established = holds(&definition, "Established");
    match conflict {
        None => {
            set(&mut definition, "NamesAccepted", true, "NoConflicts", "no conflicts found");
            if !established {
                let text = "the initial names have been accepted";
                set(&mut definition, "Established", false, "Installing", text);
            }
        }
        Some(Conflict { reason, message }) => {
            set(&mut definition, "NamesAccepted", false, reason, &message);
            if !established {
                let text = "not all names are accepted";
                set(&mut definition, "Established", false, "NotAccepted", text);
            }
        }
    }
    definition
}

/// Sets Established if the names are accepted. Call only once every API server serves the CRD.
pub(super) fn establish(mut definition: Object) -> Object {
    if holds(&definition, "NamesAccepted") {
        let text = "the initial names have been accepted";
        set(&mut definition, "Established", true, "InitialNamesAccepted", text);
    }
    definition
}

fn set(definition: &mut Object, condition: &str, holds: bool, reason: &str, message: &str) {
    api::meta::condition::set(definition, usize::MAX, condition, holds, reason, message);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(plural: &str, kind: &str, short: &[&str]) -> Names {
        Names {
            plural: plural.into(),
            singular: kind.to_lowercase(),
            kind: kind.into(),
            list_kind: format!("{kind}List"),
            short_names: short.iter().map(|s| (*s).to_owned()).collect(),
            categories: Vec::new(),
        }
    }

    fn held_by_another(names: &Names) -> Taken {
        let mut holders = Holders::default();
        holders.set("a.io", "other", names, true);
        holders.taken("a.io", "own", names)
    }

    #[test]
    fn a_name_is_taken_only_in_its_group_and_until_it_is_released() {
        let (mut holders, things) = (Holders::default(), names("things", "Thing", &[]));
        holders.set("a.io", "first", &things, true);
        let is_taken =
            |holders: &Holders, group, holder| holders.taken(group, holder, &things).kinds.contains("Thing");
        assert!(is_taken(&holders, "a.io", "second"));
        assert!(!is_taken(&holders, "a.io", "first") && !is_taken(&holders, "b.io", "second"));
        holders.set("a.io", "first", &things, false);
        assert!(!is_taken(&holders, "a.io", "second"));
    }

    #[test]
    fn accepted_names_are_kept() {
        let taken = held_by_another(&names("things", "Thing", &["th"]));
        let none = Names::default();
        let check = |wanted: &Names, held: &Names, expect: Option<(&str, &str)>| {
            let (now, conflict) = decide(wanted, held, &taken);
            let got = conflict.as_ref().map(|c| (c.reason, c.message.as_str()));
            assert_eq!(got, expect, "{wanted:?}");
            now
        };
        let free = names("others", "Other", &["ot"]);
        assert_eq!(check(&free, &none, None), free);
        let in_use = r#""ThingList" is already in use"#;
        let now = check(&names("others", "Thing", &["th"]), &none, Some(("ListKindConflict", in_use)));
        assert_eq!(now, Names { plural: "others".into(), ..Names::default() });
        check(
            &names("things", "Other", &[]),
            &none,
            Some(("PluralConflict", r#""things" is already in use"#)),
        );
        let short = names("others", "Other", &["th", "ot", "thing"]);
        let both = r#"["th" is already in use, "thing" is already in use]"#;
        assert_eq!(check(&short, &free, Some(("ShortNamesConflict", both))), free);
        let singular = Names { singular: "th".into(), ..free.clone() };
        check(&singular, &none, Some(("SingularConflict", r#""th" is already in use"#)));
        // Names that the CRD already holds never conflict.
        let own = names("things", "Thing", &["th"]);
        assert_eq!(check(&own, &own, None), own);
    }

    #[test]
    fn conditions_follow_the_names() {
        let definition = json!({"spec": {"names": {"plural": "things", "kind": "Thing"}}});
        let definition = Object::try_from(definition).unwrap();
        let states = |o: &Object| {
            let conditions = o.list_at("status.conditions").iter();
            conditions.map(|c| format!("{}={} {}", c["type"], c["status"], c["reason"])).collect::<Vec<_>>()
        };
        let accepted = accept(definition.clone(), &Taken::default());
        assert_eq!(accepted.str_at("status.acceptedNames.listKind"), "ThingList");
        let expect = [r#""NamesAccepted"="True" "NoConflicts""#, r#""Established"="False" "Installing""#];
        assert_eq!(states(&accepted), expect);
        assert_eq!(accept(accepted.clone(), &Taken::default()), accepted, "nothing new is no change");
        let established = establish(accepted);
        assert!(holds(&established, "Established"));
        // Requesting a taken name later does not revoke Established.
        let taken = held_by_another(&names("others", "Other", &["ot"]));
        let mut greedy = established.clone();
        greedy.set("spec.names.shortNames", json!(["ot"]));
        let greedy = accept(greedy, &taken);
        assert!(holds(&greedy, "Established") && !holds(&greedy, "NamesAccepted"));
        let taken = held_by_another(&names("things", "Thing", &[]));
        let refused = accept(definition, &taken);
        let expect =
            [r#""NamesAccepted"="False" "ListKindConflict""#, r#""Established"="False" "NotAccepted""#];
        assert_eq!(states(&refused), expect);
        assert_eq!(establish(refused.clone()), refused);
    }
}
