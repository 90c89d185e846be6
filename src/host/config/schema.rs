//! The JSON Schema of `config.yaml`, from the table of keys and from the flags' help.

use std::{any::TypeId, num::NonZeroUsize};

use clap::{Arg, ArgAction, Args, Command};
use serde_json::{Map, Value, json};

use crate::{
    backup::BackupOptions,
    options::{Options, SetupOptions},
    table::{KEYS, Key},
    time::Period,
};

/// The schema of a file with the chosen keys.
pub fn of_options(is_chosen: impl Fn(&Key) -> bool) -> Value {
    let mut all = properties::<Options>();
    all.insert("backup".into(), object(properties::<BackupOptions>()));
    all.insert("setup".into(), object(properties::<SetupOptions>()));
    all.insert("registries".into(), registries());
    all.retain(|name, _| KEYS.iter().any(|key| key.name == name && is_chosen(key)));
    object(all)
}

/// An object with these properties, and no others.
pub fn object(properties: impl Into<Value>) -> Value {
    json!({"type": "object", "properties": properties.into(), "additionalProperties": false})
}

fn properties<T: Args>() -> Map<String, Value> {
    let command = T::augment_args(Command::new(""));
    command.get_arguments().map(|flag| (flag.get_id().as_str().replace('_', "-"), property(flag))).collect()
}

fn property(flag: &Arg) -> Value {
    let kind = flag.get_value_parser().type_id();
    let numbers = [TypeId::of::<u8>(), TypeId::of::<u16>(), TypeId::of::<NonZeroUsize>()];
    let words: Vec<String> = flag.get_possible_values().iter().map(|value| value.get_name().into()).collect();
    let mut schema = if kind == TypeId::of::<bool>() {
        json!({"type": "boolean"})
    } else if numbers.iter().any(|number| kind == *number) {
        json!({"type": "integer", "minimum": 1})
    } else if kind == TypeId::of::<Period>() {
        json!({"anyOf": [{"type": "string"}, {"const": 0}]})
    } else if words.is_empty() {
        json!({"type": "string"})
    } else {
        json!({"enum": words})
    };
    if matches!(flag.get_action(), ArgAction::Append) {
        schema = one_or_many(&schema);
    }
    schema["description"] = flag.get_help().map(ToString::to_string).unwrap_or_default().into();
    schema
}

fn one_or_many(item: &Value) -> Value {
    json!({"anyOf": [{"type": "array", "items": item}, item]})
}

fn registries() -> Value {
    let text = json!({"type": "string"});
    let mut schema = one_or_many(&object(
        json!({"name": text, "mirrors": one_or_many(&text), "username": text, "password": text, "password-file": text,
        "ca-file": text, "plain-http": {"type": "boolean"}}),
    ));
    schema["description"] =
        "Image registries, each with a name and any of mirrors, username, password, password-file, ca-file and plain-http".into();
    schema
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_key_has_its_type() {
        let all = &of_options(|_| true)["properties"];
        assert_eq!(all.as_object().unwrap().len(), KEYS.len());
        assert_eq!(all["dedicated"]["type"], "boolean");
        assert_eq!(all["ingress"]["enum"], json!(["traefik", "none"]));
        assert_eq!(all["disable"]["anyOf"][0]["items"]["enum"][0], "dns");
        assert_eq!(all["backup"]["properties"]["keep"]["type"], "integer");
        assert!(all["setup"]["properties"]["secret"]["description"].as_str().unwrap().starts_with("Secret"));
    }
}
