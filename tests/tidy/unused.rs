//! Checks for unused dependencies and for unused public functions and constants, which the compiler does not
//! report.
//!
//! Both checks search the source text. They miss an unused name that is also the name of something in use.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs;
use std::path::{Path, PathBuf};

use crate::{keys, manifest, read, root};

/// The crate that exists only to turn on features.
const UNIFY: &str = "unify";

/// Dependencies that are needed although no source file names them: crate, dependency and reason.
const EXCEPTIONS: &[(&str, &str, &str)] = &[
    ("cri", "prost", "the generated gRPC code uses it"),
    ("cri", "tonic-prost", "the generated gRPC code uses it"),
];

#[test]
fn every_dependency_is_used() {
    let mut unused = BTreeSet::new();
    let workspace = workspace();
    for (name, krate) in workspace.iter().filter(|(name, _)| *name != UNIFY) {
        for dependency in krate.dependencies.iter().filter(|dependency| *dependency != UNIFY) {
            if !krate.sources.values().any(|code| uses_crate(code, dependency)) {
                unused.insert((name.as_str(), dependency.as_str()));
            }
        }
    }
    for &(name, dependency, reason) in EXCEPTIONS {
        assert!(unused.remove(&(name, dependency)), "obsolete exception: {name}, {dependency} ({reason})");
    }
    assert!(
        unused.is_empty(),
        "remove these dependencies, or add to EXCEPTIONS those that only turn on a feature: {unused:?}"
    );
}

#[test]
fn every_workspace_dependency_is_used() {
    let used: BTreeSet<String> = workspace().into_values().flat_map(|krate| krate.dependencies).collect();
    let listed: BTreeSet<String> = keys(manifest(root())["workspace"].get("dependencies")).collect();
    assert!(!listed.is_empty(), "the workspace lists its dependencies");
    let unused: Vec<&String> = listed.difference(&used).collect();
    assert!(unused.is_empty(), "remove these from [workspace.dependencies]: {unused:?}");
}

/// A use counts in the item's own crate and in the crates that depend on it. A use in a test counts too.
#[test]
fn every_public_function_and_constant_is_used() {
    let workspace = workspace();
    let mentions: BTreeMap<&str, HashSet<&str>> = workspace
        .iter()
        .map(|(name, krate)| {
            (name.as_str(), krate.sources.values().flat_map(|code| mentioned(code)).collect())
        })
        .collect();
    let mut unused = Vec::new();
    for (name, krate) in &workspace {
        let users = dependents(&workspace, name);
        for (path, code) in &krate.sources {
            for item in code.lines().filter_map(public_item) {
                if !users.iter().any(|user| mentions[user].contains(item)) {
                    unused.push(format!("{}: {item}", path.display()));
                }
            }
        }
    }
    assert!(unused.is_empty(), "nothing uses these items; remove them:\n  {}", unused.join("\n  "));
}

#[test]
fn uses_of_a_crate_are_recognized() {
    let check = |text: &str, expect: bool| assert_eq!(uses_crate(&code(text), "a-b"), expect, "{text}");
    check("use a_b::C;", true);
    check("use a_b as c;", true);
    check("let c = ::a_b::c();", true);
    check("#[derive(a_b::C)]", true);
    check("#[other::a_b]", false);
    check("use other::a_b::C;", false);
    check("use extra_b::C;", false);
    check("let a_b = 1;", false);
    check("    /// See a_b::C.", false);
}

#[test]
fn unused_items_are_recognized() {
    let check = |text: &str, expect: &[&str]| {
        let code = code(text);
        let used: HashSet<&str> = mentioned(&code).collect();
        let unused: Vec<&str> =
            code.lines().filter_map(public_item).filter(|item| !used.contains(item)).collect();
        assert_eq!(unused, expect, "{text}");
    };
    check("pub fn a() {}\n    pub async fn b() { a() }", &["b"]);
    check("pub const fn a() {}\npub const B: u8 = 1;\npub static C: u8 = B;", &["a", "C"]);
    check("pub const A: u8 = 1;\nfn b() { println!(\"{A}\") }", &[]);
    check("/// Unlike a.\npub fn a() {}\nfn a() {}", &["a"]);
    check("pub(crate) fn a() {}\npub fn $b() {}", &[]);
}

#[derive(Default)]
struct Crate {
    /// Normal, development and build dependencies.
    dependencies: BTreeSet<String>,
    /// Rust files without their comment lines, including tests, examples and the build script.
    sources: BTreeMap<PathBuf, String>,
}

/// Crates by package name.
type Workspace = BTreeMap<String, Crate>;

fn workspace() -> Workspace {
    let mut workspace = Workspace::new();
    let package = add_crate(&mut workspace, root());
    for folder in ["src", "raft", "chaos", "tests"] {
        add_folder(&mut workspace, &package, &root().join(folder));
    }
    workspace
}

/// Reads the manifest in `folder`, and returns the package name.
fn add_crate(workspace: &mut Workspace, folder: &Path) -> String {
    let manifest = manifest(folder);
    let name = manifest["package"]["name"].as_str().expect("a package has a name");
    let tables = ["dependencies", "dev-dependencies", "build-dependencies"];
    let dependencies = tables.into_iter().flat_map(|table| keys(manifest.get(table))).collect();
    workspace.insert(name.to_owned(), Crate { dependencies, sources: BTreeMap::new() });
    name.to_owned()
}

/// Adds the Rust files below `folder` to the crate `owner`, or to the crate whose manifest is closer.
fn add_folder(workspace: &mut Workspace, owner: &str, folder: &Path) {
    let own = folder.join("Cargo.toml").exists().then(|| add_crate(workspace, folder));
    let owner = own.as_deref().unwrap_or(owner);
    for entry in fs::read_dir(folder).expect("the folder is readable").flatten() {
        let path = entry.path();
        if path.is_dir() && !path.ends_with("target") {
            add_folder(workspace, owner, &path);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let code = code(&read(&path));
            workspace.entry(owner.to_owned()).or_default().sources.insert(path, code);
        }
    }
}

/// The crate `name` and all crates that depend on it, directly or not.
fn dependents<'w>(workspace: &'w Workspace, name: &'w str) -> BTreeSet<&'w str> {
    let mut found = BTreeSet::new();
    let mut next = vec![name];
    while let Some(name) = next.pop() {
        if found.insert(name) {
            let users = workspace.iter().filter(|(_, krate)| krate.dependencies.contains(name));
            next.extend(users.map(|(user, _)| user.as_str()));
        }
    }
    found
}

/// Whether a path in `code` starts with the crate's name.
fn uses_crate(code: &str, dependency: &str) -> bool {
    let name = dependency.replace('-', "_");
    code.match_indices(&name).any(|(start, _)| {
        let (before, after) = (&code[..start], &code[start + name.len()..]);
        let starts_path = !before.trim_end_matches("::").ends_with(is_word);
        starts_path && (after.starts_with("::") || (before.ends_with("use ") && !after.starts_with(is_word)))
    })
}

/// The name of the public function, constant or static that a line declares.
fn public_item(line: &str) -> Option<&str> {
    let rest = line.trim_start().strip_prefix("pub ")?;
    let keywords = ["fn ", "async fn ", "const fn ", "const ", "static "];
    let rest = keywords.into_iter().find_map(|keyword| rest.strip_prefix(keyword))?;
    rest.split(|c| !is_word(c)).next().filter(|name| !name.is_empty())
}

/// Returns the words in `code`, except the name in each declaration of a function, constant or static.
fn mentioned(code: &str) -> impl Iterator<Item = &str> {
    let mut previous = "";
    let words = code.split(|c| !is_word(c)).filter(|word| !word.is_empty());
    words.filter(move |word| !matches!(std::mem::replace(&mut previous, *word), "fn" | "const" | "static"))
}

fn is_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// Removes comment lines.
fn code(text: &str) -> String {
    text.split_inclusive('\n').filter(|line| !line.trim_start().starts_with("//")).collect()
}
