//! Checks the rules for this repository's own files: `cargo test -p tidy`.

#![cfg(test)]

mod crates;
mod files;
mod hosts;
mod modules;
mod programs;
mod releases;
mod security;
mod unused;

use std::fs;
use std::path::Path;

use toml_edit::{DocumentMut, Item};

/// The repository's root.
fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("this crate is tests/tidy")
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("cannot read {}: {error}", path.display()))
}

fn manifest(folder: &Path) -> DocumentMut {
    read(&folder.join("Cargo.toml")).parse().expect("the manifest is TOML")
}

/// The keys of a manifest's table.
fn keys(table: Option<&Item>) -> impl Iterator<Item = String> {
    let entries = table.and_then(Item::as_table_like).into_iter().flat_map(|table| table.iter());
    entries.map(|(key, _)| key.to_owned())
}

/// The files below the folders with code, as paths from the root.
fn code_files() -> Vec<String> {
    let mut found = Vec::new();
    let mut folders = Vec::from(["src", "raft", "chaos", "tests"].map(String::from));
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(root().join(&folder)).expect("the folder is readable").flatten() {
            let path = format!("{folder}/{}", entry.file_name().display());
            if !entry.path().is_dir() {
                found.push(path);
            } else if entry.file_name() != "target" {
                folders.push(path);
            }
        }
    }
    found
}

/// Fails with `advice` if anything is found.
#[track_caller]
fn assert_none(found: impl IntoIterator<Item = String>, advice: &str) {
    let found: Vec<String> = found.into_iter().collect();
    assert!(found.is_empty(), "{advice}:\n  {}", found.join("\n  "));
}
