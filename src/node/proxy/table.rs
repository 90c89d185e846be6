//! An nftables table as data, rendered as a complete script or as an incremental one. This module handles
//! nft's syntax, not Services or policies.
//!
//! Invariants: each script is one transaction, so traffic sees either the old rules or the new ones. An
//! incremental script touches neither unchanged parts nor elements that the kernel has added to a set.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::fmt::{Arguments, Write};
use std::time::Duration;

use ipnet::IpNet;
use meta::network::Family;

/// Elements per line of a script.
const ELEMENTS_PER_LINE: usize = 500;
/// nft's limit for names is 128 bytes.
pub(crate) const MAX_NAME_LENGTH: usize = 120;

/// Name of the table that marks the packets that have passed our filters; see `backstop`.
pub(crate) const BACKSTOP_TABLE: &str = "trireme-backstop";

/// Name of a set or map.
pub(crate) type Name = Cow<'static, str>;

/// A set or map.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Set {
    /// `set` or `map`.
    pub(crate) form: &'static str,
    /// Types and flags. If they change, the set is flushed and keeps its old declaration.
    pub(crate) declaration: String,
    /// Elements with their values; empty values in sets.
    pub(crate) elements: HashMap<String, String>,
}

/// A table and everything in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    pub(crate) family: Family,
    pub(crate) name: &'static str,
    /// A chain that always has rules, used to check that the table is intact.
    pub(crate) main: &'static str,
    /// Commands for the base chains and those that they jump to; they depend on the options only.
    pub(crate) base: Vec<String>,
    /// Rules of all other chains.
    pub(crate) chains: HashMap<String, Vec<String>>,
    /// Sets and maps.
    pub(crate) sets: BTreeMap<Name, Set>,
    /// The sets in which the kernel remembers clients, and for how long.
    pub(crate) client_timeouts: BTreeMap<Name, Duration>,
    /// Whether [`BACKSTOP_TABLE`] must be older than this table. A flush detaches tables one by one, the oldest first.
    pub(crate) has_backstop: bool,
}

impl Table {
    /// The family and the name, as commands name the table.
    pub(crate) fn id(&self) -> String {
        format!("{} {}", self.family.keyword(), self.name)
    }

    /// Declares a set or map, unless the name is declared already. `ADDRESS` stands for the type of the table's addresses.
    pub(crate) fn declare(&mut self, name: impl Into<Name>, form: &'static str, declaration: &str) {
        let address = if self.family == Family::V4 { "ipv4_addr" } else { "ipv6_addr" };
        let new =
            || Set { form, declaration: declaration.replace("ADDRESS", address), elements: HashMap::new() };
        self.sets.entry(name.into()).or_insert_with(new);
    }

    /// Declares a set of addresses that rules fill, and that expire after `seconds`.
    pub(crate) fn declare_clients(&mut self, name: String, seconds: u32) {
        let declaration = format!("{{ type ADDRESS ; flags dynamic, timeout ; timeout {seconds}s ; }}");
        self.declare(name.clone(), "set", &declaration);
        self.client_timeouts.insert(name.into(), Duration::from_secs(seconds.into()));
    }

    /// Inserts an element into a declared set, unless it has one with this key.
    pub(crate) fn put(&mut self, set: &str, element: String, value: &str) {
        if let Some(set) = self.sets.get_mut(set) {
            set.elements.entry(element).or_insert_with(|| value.to_owned());
        }
    }

    /// The table without chains and elements, as [`Table::render`] creates it first.
    pub(crate) fn frame(&self) -> Self {
        let bare = |set: &Set| Set { elements: HashMap::new(), ..set.clone() };
        let sets = self.sets.iter().map(|(name, set)| (name.clone(), bare(set))).collect();
        Self {
            family: self.family,
            name: self.name,
            main: self.main,
            base: self.base.clone(),
            sets,
            ..Self::default()
        }
    }

    /// Whether it has all chains and elements of `part`.
    pub(crate) fn contains(&self, part: &Self) -> bool {
        let has_all = |own: &Set, set: &Set| {
            set.elements.iter().all(|(key, value)| own.elements.get(key) == Some(value))
        };
        part.chains.iter().all(|(name, rules)| self.chains.get(name) == Some(rules))
            && part.sets.iter().all(|(name, set)| self.sets.get(name).is_some_and(|own| has_all(own, set)))
    }

    /// Replaces a part that it contains, as the script `new.difference(old)` does in the kernel.
    pub(crate) fn replace(&mut self, old: &Self, new: Self) {
        for name in old.chains.keys() {
            self.chains.remove(name);
        }
        for (name, set) in &old.sets {
            match self.sets.get_mut(name).filter(|_| new.sets.contains_key(name)) {
                Some(own) => set.elements.keys().for_each(|key| _ = own.elements.remove(key)),
                None => _ = self.sets.remove(name),
            }
            self.client_timeouts.remove(name);
        }
        self.chains.extend(new.chains);
        self.client_timeouts.extend(new.client_timeouts);
        for (name, mut set) in new.sets {
            let elements = std::mem::take(&mut set.elements);
            self.sets.entry(name).or_insert(set).elements.extend(elements);
        }
    }

    /// The script that replaces the whole table.
    #[must_use]
    pub fn render(&self) -> String {
        let (mut text, table) = (delete_script(self.family, self.name), self.id());
        if self.has_backstop {
            line(&mut text, format_args!("add table {} {BACKSTOP_TABLE}", self.family.keyword()));
        }
        line(&mut text, format_args!("add table {table}"));
        for (name, set) in &self.sets {
            line(&mut text, format_args!("add {} {table} {name} {}", set.form, set.declaration));
        }
        for base in &self.base {
            line(&mut text, format_args!("{base}"));
        }
        text + &self.difference(&self.frame())
    }

    /// The script that changes `old` into this table; empty if they are equal.
    #[must_use]
    pub fn difference(&self, old: &Self) -> String {
        let mut text = String::new();
        self.add_names(old, &mut text);
        self.fill_chains(old, &mut text);
        self.change_elements(old, &mut text);
        self.remove_names(old, &mut text);
        text
    }

    fn add_names(&self, old: &Self, text: &mut String) {
        let table = self.id();
        for (name, set) in &self.sets {
            match old.sets.get(name) {
                Some(before) if before.declaration == set.declaration => {}
                Some(_) => line(text, format_args!("flush {} {table} {name}", set.form)),
                None => line(text, format_args!("add {} {table} {name} {}", set.form, set.declaration)),
            }
        }
        for name in sorted(self.chains.keys().filter(|n| !old.chains.contains_key(*n))) {
            line(text, format_args!("add chain {table} {name}"));
        }
    }

    fn fill_chains(&self, old: &Self, text: &mut String) {
        let table = self.id();
        for (name, rules) in
            sorted(self.chains.iter().filter(|(name, rules)| old.chains.get(*name) != Some(rules)))
        {
            if old.chains.contains_key(name) {
                line(text, format_args!("flush chain {table} {name}"));
            }
            for rule in rules {
                line(text, format_args!("add rule {table} {name} {rule}"));
            }
        }
    }

    fn change_elements(&self, old: &Self, text: &mut String) {
        let none = HashMap::new();
        for (name, before) in &old.sets {
            let Some(now) = self.sets.get(name) else { continue };
            let gone = before.elements.iter().filter(|(key, value)| now.elements.get(*key) != Some(value));
            elements(text, ("delete", &self.id(), name), gone.map(|(key, _)| Cow::from(key)));
        }
        for (name, now) in &self.sets {
            let before = old.sets.get(name).map_or(&none, |set| &set.elements);
            let new = now.elements.iter().filter(|(key, value)| before.get(*key) != Some(value));
            let written = |(key, value): (&String, &String)| match value.as_str() {
                "" => Cow::from(key.clone()),
                value => Cow::from(format!("{key} : {value}")),
            };
            elements(text, ("add", &self.id(), name), new.map(written));
        }
    }

    /// Deletes chains and sets. All chains are flushed first, since they refer to each other and to sets.
    fn remove_names(&self, old: &Self, text: &mut String) {
        let table = self.id();
        let gone = sorted(old.chains.keys().filter(|n| !self.chains.contains_key(*n)));
        for name in &gone {
            line(text, format_args!("flush chain {table} {name}"));
        }
        for name in &gone {
            line(text, format_args!("delete chain {table} {name}"));
        }
        for (name, set) in old.sets.iter().filter(|(name, _)| !self.sets.contains_key(*name)) {
            line(text, format_args!("delete {} {table} {name}", set.form));
        }
    }
}

/// The script that deletes a table, whether it exists or not.
pub(crate) fn delete_script(family: Family, name: &str) -> String {
    let table = format!("{} {name}", family.keyword());
    format!("add table {table}\ndelete table {table}\n")
}

/// A readable name for a chain or set, unique even if truncated. `room` is the length of the caller's prefix
/// and suffix.
pub(crate) fn unique_name(name: &str, room: usize) -> String {
    let hash =
        name.bytes().fold(0xcbf2_9ce4_8422_2325u64, |h, b| (h ^ u64::from(b)).wrapping_mul(0x0100_0000_01b3));
    let safe = |c: char| if c.is_ascii_alphanumeric() || "/-_.".contains(c) { c } else { '_' };
    let name: String = name.chars().take(MAX_NAME_LENGTH - 17 - room).map(safe).collect();
    format!("{hash:016x}-{name}")
}

/// Networks as an anonymous set; `None` if there are none. nft refuses empty sets and overlapping elements.
pub(crate) fn network_set(networks: impl IntoIterator<Item = IpNet>) -> Option<String> {
    let mut networks: Vec<IpNet> = networks.into_iter().map(|network| network.trunc()).collect();
    networks.sort_unstable_by_key(|network| (network.addr(), network.prefix_len()));
    networks.dedup_by(|later, earlier| earlier.contains(&*later));
    let texts: Vec<String> = networks.iter().map(ToString::to_string).collect();
    (!texts.is_empty()).then(|| format!("{{ {} }}", texts.join(", ")))
}

/// Appends the commands that add or delete elements.
pub(crate) fn elements<'a>(
    text: &mut String,
    (verb, table, set): (&str, &str, &str),
    all: impl Iterator<Item = Cow<'a, str>>,
) {
    for some in sorted(all).chunks(ELEMENTS_PER_LINE) {
        line(text, format_args!("{verb} element {table} {set} {{ {} }}", some.join(", ")));
    }
}

/// Gives scripts a stable order. Only what has changed is sorted.
fn sorted<T: Ord>(all: impl Iterator<Item = T>) -> Vec<T> {
    let mut all: Vec<T> = all.collect();
    all.sort_unstable();
    all
}

fn line(text: &mut String, content: Arguments<'_>) {
    writeln!(text, "{content}").expect("writing to a string does not fail");
}
