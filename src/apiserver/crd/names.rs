//! Which definition holds which names of its group, and the conditions that say so.
//!
//! Keeps true: a name belongs to the definition that holds it (`status.acceptedNames`) until that definition gives it up
//! or is gone, whoever asks for it later; an established definition stays established. Reasons and texts are Kubernetes'.

use api::Object;
use api::meta::condition::holds;
use serde_json::{Map, Value, json};
use std::collections::BTreeSet;

/// What a definition's objects are called.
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
    /// The names that a definition asks for. One that was stored before there were defaults lacks some.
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

/// Names of a group that others hold.
#[derive(Clone, Debug, Default)]
pub(super) struct Taken {
    resources: BTreeSet<String>,
    kinds: BTreeSet<String>,
}

impl Taken {
    /// Plural, singular and short names are one family of names, kinds and kinds of lists another.
    pub(super) fn add(&mut self, names: &Names) {
        let resources = [&names.plural, &names.singular].into_iter().chain(&names.short_names);
        self.resources.extend(resources.filter(|name| !name.is_empty()).cloned());
        self.kinds
            .extend([&names.kind, &names.list_kind].into_iter().filter(|name| !name.is_empty()).cloned());
    }
}

/// Why a definition does not get all names that it asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Conflict {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

/// The names that a definition holds from now on.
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

/// The definition with the names that it gets.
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

/// The definition as one whose objects every API server serves.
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

    #[test]
    fn who_holds_a_name_keeps_it() {
        let mut taken = Taken::default();
        taken.add(&names("things", "Thing", &["th"]));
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
        // A name that it holds already, whatever others say.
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
        // Later names that are taken change nothing for who is established.
        let mut taken = Taken::default();
        taken.add(&names("others", "Other", &["ot"]));
        let mut greedy = established.clone();
        greedy.set("spec.names.shortNames", json!(["ot"]));
        let greedy = accept(greedy, &taken);
        assert!(holds(&greedy, "Established") && !holds(&greedy, "NamesAccepted"));
        taken.add(&names("things", "Thing", &[]));
        let refused = accept(definition, &taken);
        let expect =
            [r#""NamesAccepted"="False" "ListKindConflict""#, r#""Established"="False" "NotAccepted""#];
        assert_eq!(states(&refused), expect);
        assert_eq!(establish(refused.clone()), refused);
    }
}
