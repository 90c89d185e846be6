//! The operator's own names, from two keys of the ConfigMap `kube-system/kube-dns`. Pure.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use hickory_server::proto::rr::Name;

/// The target of a custom name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Own {
    Addresses(Vec<IpAddr>),
    Alias(String),
}

/// The names in lower case. One that begins with `*.` stands for all names below a domain.
#[derive(Clone, Debug, Default)]
pub(crate) struct Records(HashMap<String, Own>);

impl Records {
    /// Returns the records, and a message for each line that is left out.
    pub(crate) fn parse(data: &BTreeMap<String, String>) -> (Self, Vec<String>) {
        type Add = fn(&mut Records, &[&str]) -> Option<()>;
        let keys: [(&str, Add, &str); 2] =
            [("hosts", Self::add_host, "ADDRESS NAME…"), ("rewrite", Self::add_alias, "NAME TARGET")];
        let mut records = Self::default();
        let mut errors = Vec::new();
        for (key, add, form) in keys {
            let lines =
                data.get(key).into_iter().flat_map(|text| text.trim_start_matches('\u{feff}').lines());
            for (line, number) in lines.zip(1..) {
                let words: Vec<&str> =
                    line.split('#').next().unwrap_or_default().split_whitespace().collect();
                if !words.is_empty() && add(&mut records, &words).is_none() {
                    errors.push(format!("line {number} of {key} is ignored, because it is not {form}"));
                }
            }
        }
        (records, errors)
    }

    fn add_host(&mut self, words: &[&str]) -> Option<()> {
        let [address, names @ ..] = words else { return None };
        let address = address.parse().ok().filter(|_| !names.is_empty())?;
        for name in names.iter().map(|word| normalized(word)).collect::<Option<Vec<_>>>()? {
            if let Own::Addresses(all) = self.0.entry(name).or_insert(Own::Addresses(Vec::new())) {
                all.push(address);
            }
        }
        Some(())
    }

    fn add_alias(&mut self, words: &[&str]) -> Option<()> {
        let [name, target] = words else { return None };
        let target = normalized(target).filter(|target| !target.contains('*'))?;
        self.0.insert(normalized(name)?, Own::Alias(target));
        Some(())
    }

    /// The record of a name, or else that of its nearest domain with a wildcard.
    pub(crate) fn find(&self, name: &str) -> Option<&Own> {
        let mut wildcards = name.match_indices('.').map(|(at, _)| format!("*{}", &name[at..]));
        self.0.get(name).or_else(|| wildcards.find_map(|wildcard| self.0.get(&wildcard)))
    }
}

fn normalized(word: &str) -> Option<String> {
    let name = word.trim_end_matches('.').to_ascii_lowercase();
    let is_name = !name.is_empty() && name.parse::<IpAddr>().is_err() && Name::from_ascii(&name).is_ok();
    is_name.then_some(name)
}
