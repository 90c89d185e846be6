//! The file that configures a host: `config.yaml`.

use host_base::{Error, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{flags_file, options::Options, parse_error};

/// The first line of a file that `trireme apply` has written.
pub const APPLY_HEADER: &str = "# trireme apply has written this file, and replaces edits.";

/// The text of the file. A missing file is empty.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(into = "Recorded", try_from = "Recorded")]
pub struct Sources {
    pub config: String,
}

/// The form of [`Sources`] in a record, which may have the text of the file of flags too.
#[derive(Deserialize, Serialize)]
struct Recorded {
    config: String,
    flags: String,
}

impl From<Sources> for Recorded {
    fn from(Sources { config }: Sources) -> Self {
        Self { config, flags: String::new() }
    }
}

impl TryFrom<Recorded> for Sources {
    type Error = Error;

    fn try_from(Recorded { config, flags }: Recorded) -> Result<Self> {
        flags_file::convert(Self { config }, &flags)
    }
}

impl Sources {
    /// The options of `config.yaml`, or the line and message of the parse error.
    pub fn options(&self) -> std::result::Result<Options, (Option<usize>, String)> {
        // A key without a value, as after commenting out all items of its list, counts as unset.
        let mut empty: Map<String, Value> = serde_saphyr::from_str(&self.config).unwrap_or_default();
        let known = serde_json::to_value(Options::default()).unwrap_or_default();
        empty.retain(|key, value| value.is_null() && known.get(key).is_some());
        let parsed = serde_saphyr::from_str::<Option<Options>>(&self.without(&empty).config);
        Ok(parsed.map_err(|error| parse_error::describe(&error, &self.config))?.unwrap_or_default())
    }

    /// Returns the number of the line in `config.yaml` that has `item` in the list under `key`, or else of
    /// the line that sets `key`.
    pub fn line_of(&self, key: &str, item: &str) -> Option<usize> {
        let (first, block) = find_key_block(&self.config, key)?;
        let item = item.trim_start_matches('-');
        let offset = block.iter().position(|line| !line.trim_start().starts_with('#') && line.contains(item));
        Some(first + offset.unwrap_or(0) + 1)
    }

    /// These sources with some keys of `config.yaml` turned into comments. All lines keep their numbers.
    pub fn without(&self, keys: &Map<String, Value>) -> Self {
        let mut lines: Vec<String> = self.config.lines().map(|line| format!("{line}\n")).collect();
        for (first, block) in keys.keys().filter_map(|key| find_key_block(&self.config, key)) {
            lines[first..first + block.len()].iter_mut().for_each(|line| line.insert_str(0, "# "));
        }
        Self { config: lines.concat() }
    }

    /// These sources with some keys of `config.yaml` replaced, or removed by `null`. Comments and the other keys stay.
    pub fn with(&self, keys: &Map<String, Value>) -> Self {
        let yaml = |keys: &Map<String, Value>| serde_saphyr::to_string(keys).expect("JSON becomes YAML");
        let mut edited = self.without(keys);
        let added = without_unset(keys.clone());
        if !added.is_empty() {
            edited.config += &yaml(&added);
        }
        let mut all = self.options().map(|options| set_keys(&options)).unwrap_or_default();
        all.retain(|key, _| !keys.contains_key(key));
        all.extend(added);
        if edited.options().is_ok_and(|options| set_keys(&options) == all) {
            edited
        } else {
            // The file cannot be edited line by line, for example because it is JSON, so it is rewritten.
            Self { config: yaml(&all) }
        }
    }
}

/// Finds the top-level `key` in the YAML `text`. Returns the index of its first line, and all lines of the
/// key and its value.
fn find_key_block<'a>(text: &'a str, key: &str) -> Option<(usize, Vec<&'a str>)> {
    let is_key = |line: &str| {
        line.split_once(':').is_some_and(|(name, _)| name.trim_end().trim_matches(['"', '\'']) == key)
    };
    let first = text.lines().position(is_key)?;
    let continues = |line: &&str| line.is_empty() || line.starts_with([' ', '-', '#', ']', '}']);
    let mut lines = text.lines().skip(first);
    let mut block: Vec<&str> = lines.next().into_iter().chain(lines.take_while(continues)).collect();
    while block.last().is_some_and(|line| line.is_empty() || line.starts_with('#')) {
        block.pop();
    }
    Some((first, block))
}

/// The keys that are set in `options`, with their values.
pub fn set_keys(options: &Options) -> Map<String, Value> {
    match serde_json::to_value(options) {
        Ok(Value::Object(keys)) => without_unset(keys),
        _ => Map::new(),
    }
}

fn without_unset(keys: Map<String, Value>) -> Map<String, Value> {
    let set = |(key, value): (String, Value)| match value {
        Value::Null => None,
        Value::Array(items) if items.is_empty() => None,
        Value::Object(inner) => {
            Some(without_unset(inner)).filter(|inner| !inner.is_empty()).map(|inner| (key, inner.into()))
        }
        value => Some((key, value)),
    };
    keys.into_iter().filter_map(set).collect()
}
