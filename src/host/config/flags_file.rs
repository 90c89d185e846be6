//! Converts `/etc/trireme/flags` to the `…-arg` keys of `config.yaml`. Pure.
//!
//! A line of that file is a component and its flags, with quotes and comments as in a shell.
//!
//! Invariants:
//! - Each component gets the same flags as from both files, in which `config.yaml` wins.
//! - A second conversion changes nothing, so a kill before the file's removal does no harm.

use std::collections::BTreeMap;

use host_base::{Error, Result};
use serde_json::{Map, Value};

use crate::{components::COMPONENTS, flags::merge_flags, options::Options, paths::FLAGS, sources::Sources};

/// `sources` with the flags of the file's `text`, which is kept as a comment. Invalid YAML stays as it is.
pub fn convert(sources: Sources, text: &str) -> Result<Sources> {
    let Ok(options) = sources.options() else { return Ok(sources) };
    let keys = changed_keys(&options, text)?;
    if keys.is_empty() {
        return Ok(sources);
    }
    let quoted: String = text.lines().map(|line| format!("# {line}\n")).collect();
    Ok(Sources { config: format!("{}# Moved here from {FLAGS}:\n{quoted}", sources.with(&keys).config) })
}

/// The keys of `options` to which the file's `text` adds flags, with their new values.
pub fn changed_keys(options: &Options, text: &str) -> Result<Map<String, Value>> {
    let mut keys = Map::new();
    for (program, mut flags) in parse(text)? {
        let own = options.arguments(program);
        flags.retain(|flag| !own.contains(flag));
        let merged = merge_flags(flags, own.clone());
        if merged != own {
            keys.insert(format!("{program}-arg"), merged.into());
        }
    }
    Ok(keys)
}

/// Each component's flags, with a flag and its value in one word.
fn parse(text: &str) -> Result<BTreeMap<&'static str, Vec<String>>> {
    let programs = COMPONENTS.map(|component| component.program);
    let mut all: BTreeMap<_, Vec<String>> = BTreeMap::new();
    for (line, number) in text.lines().zip(1..) {
        let refused = |why: &str| Error::Refused(format!("{FLAGS}, line {number}: {why}"));
        let mut words = shlex::split(line).ok_or_else(|| refused("a quote is not closed"))?.into_iter();
        let Some(first) = words.next() else { continue };
        let program = programs.into_iter().find(|program| *program == first).ok_or_else(|| {
            refused(&format!(
                "{first:?} is not a component: begin the line with one of {}",
                programs.join(", ")
            ))
        })?;
        let flags = all.entry(program).or_default();
        for word in words {
            match flags.last_mut() {
                Some(flag) if !flag.contains('=') && !is_flag(&word) => *flag = format!("{flag}={word}"),
                _ => flags.push(word),
            }
        }
    }
    Ok(all)
}

/// A negative number is a value.
fn is_flag(word: &str) -> bool {
    word.strip_prefix('-').is_some_and(|rest| !rest.starts_with(|first: char| first.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(config: &str, text: &str, expect: &[&str]) {
        let converted = convert(Sources { config: config.into() }, text).unwrap();
        assert_eq!(converted.options().unwrap().arguments("kubelet"), expect);
        assert_eq!(convert(converted.clone(), text).unwrap(), converted, "a second conversion");
    }

    #[test]
    fn a_component_keeps_its_flags() {
        check("", "\n# kubelet --x\nstore --y\nkubelet --b\nkubelet --c=d", &["--b", "--c=d"]);
        check("", "kubelet --a=\"*,-b\" --c 'd e' # a comment", &["--a=*,-b", "--c=d e"]);
        check("", "kubelet --a -999 --b -v 4 --c x=y", &["--a=-999", "--b", "-v=4", "--c=x=y"]);
        check("kubelet-arg: [a=file]", "kubelet --a theirs --b c", &["--b=c", "--a=file"]);
        check(
            r#"{"kubelet-arg": "node-labels=a=1"}"#,
            "kubelet --node-labels b=2",
            &["--node-labels=b=2", "--node-labels=a=1"],
        );
    }

    #[test]
    fn every_component_has_a_key() {
        for program in COMPONENTS.map(|component| component.program) {
            let converted = convert(Sources::default(), &format!("{program} --a")).unwrap();
            assert_eq!(converted.options().unwrap().arguments(program), ["--a"], "{program}");
        }
    }

    #[test]
    fn other_keys_and_all_comments_stay() {
        let converted = |config: &str, text| convert(Sources { config: config.into() }, text).unwrap().config;
        assert_eq!(
            converted("name: m1 # first", "# why\nstore --a").replace("  - ", "- ").replace('"', ""),
            "name: m1 # first\nstore-arg:\n- --a\n# Moved here from /etc/trireme/flags:\n# # why\n# store --a\n"
        );
        assert_eq!(converted("name: m1", "# nothing"), "name: m1");
        assert_eq!(converted("nonsense: 1", "store --a"), "nonsense: 1");
    }

    #[test]
    fn a_wrong_line_is_named() {
        let why = |text| convert(Sources::default(), text).unwrap_err().to_string();
        assert!(why("\nkubelt --v=4").contains("flags, line 2: \"kubelt\" is not a component"));
        assert!(why("store --name='m1").contains("flags, line 1: a quote is not closed"));
    }
}
