//! Limits import cycles between the modules of a crate: no module in a cycle can be understood on its own.
//!
//! Imports in test code and inside macro invocations do not count.

use crate::root;
use petgraph::{algo::tarjan_scc, graph::DiGraph};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};
use syn::{
    Attribute, Item, UseTree,
    visit::{self, Visit},
};

/// Maximum number of modules in an import cycle, by crate. The numbers may only be lowered.
const CYCLES: &[(&str, usize)] = &[
    ("chaos", 6),
    ("chaos/sandbox", 2),
    ("raft", 4),
    ("src/model/api", 2),
    ("src/control/apiserver", 7),
    ("src/host/backup", 2),
    ("src/shared/client", 2),
    ("src/host/cluster", 2),
    ("src/control/controllers", 2),
    ("src/host/commands", 2),
    ("src/host/base", 2),
    ("src/host/config", 2),
    ("src/node/kubelet", 5),
    ("src/host/machine", 2),
    ("src/model/meta", 2),
    ("src/node/proxy", 2),
    ("src/control/scheduler", 2),
    ("src/model/strategy", 3),
    ("src/host/undo", 2),
    ("src/volumes/manager", 2),
    ("src/volumes/node", 5),
];

/// A module's path from the crate root. The root has the empty path.
type Module = Vec<String>;

#[test]
fn import_cycles_stay_small() {
    let mut wrong = Vec::new();
    for (krate, limit) in CYCLES {
        let modules = modules(&root().join(krate));
        assert!(modules.len() > 3, "{krate} has modules");
        let cycle = largest_cycle(&modules);
        if cycle.len() > *limit || cycle.len() + 2 < *limit {
            wrong.push(format!(
                "{krate}: the limit is {limit}, and the largest cycle has {} modules: {}",
                cycle.len(),
                cycle.join(", ")
            ));
        }
    }
    assert!(wrong.is_empty(), "break the cycle, or lower the limit:\n  {}", wrong.join("\n  "));
}

#[test]
fn top_level_modules_are_layers() {
    for krate in ["src/model/api", "src/control/apiserver", "src/host/commands", "src/model/meta"] {
        let modules = modules(&root().join(krate));
        let mut folders = BTreeMap::<Module, BTreeSet<Module>>::new();
        for (module, paths) in modules.iter().filter(|(module, _)| !module.is_empty()) {
            let targets = paths.iter().filter_map(|path| absolute(module, path, &modules).into_iter().next());
            let targets = targets.map(|folder| vec!["crate".to_owned(), folder]);
            folders.entry(module[..1].to_vec()).or_default().extend(targets);
        }
        let cycle = largest_cycle(&folders).join(", ");
        assert!(cycle.is_empty(), "in {krate}, these import each other (see docs/architecture.md): {cycle}");
    }
}

#[test]
fn cycles_are_found() {
    let check = |files: &[(&str, &str)], expect: &[&str]| {
        let module = |(path, text): &(&str, &str)| {
            (path.split('/').map(String::from).collect(), used(&syn::parse_file(text).expect("Rust")))
        };
        assert_eq!(largest_cycle(&files.iter().map(module).collect()), expect, "{files:?}");
    };
    check(&[("a", "use crate::{b::X, c};"), ("b", "fn f() -> crate::a::Y {}"), ("c", "")], &["a", "b"]);
    check(
        &[("a", "use crate::b; fn f() { b::c::f() }"), ("b", ""), ("b/c", "use crate::a::X;")],
        &["a", "b::c"],
    );
    check(&[("a", "mod b; use b::X;"), ("a/b", "use super::Y;")], &["a", "a::b"]);
    check(&[("a", "#[cfg(test)] mod tests { use crate::b::X; }"), ("b", "use crate::a;")], &[]);
}

/// The modules of the largest import cycle.
fn largest_cycle(modules: &BTreeMap<Module, BTreeSet<Module>>) -> Vec<String> {
    let known: Vec<&Module> = modules.keys().collect();
    let index = |module: &Module| known.binary_search(&module).ok();
    let leads = |module: &Module, path: &Module| {
        let path = absolute(module, path, modules);
        (1..=path.len()).rev().find_map(|length| index(&path[..length].to_vec()))
    };
    let uses = modules.iter().enumerate().flat_map(|(from, (module, paths))| {
        paths.iter().filter_map(move |path| leads(module, path)).map(move |to| (from, to))
    });
    let uses: Vec<(usize, usize)> = uses.filter(|(from, to)| from != to).collect();
    let graph = DiGraph::<(), (), usize>::from_edges(uses);
    let cycles = tarjan_scc(&graph).into_iter().filter(|modules| modules.len() > 1);
    let mut largest = cycles.max_by_key(Vec::len).unwrap_or_default();
    largest.sort_unstable();
    largest.into_iter().map(|node| known[node.index()].join("::")).collect()
}

/// Resolves a path written in `module` to a path from the crate root; empty if it refers to another crate.
fn absolute(module: &Module, path: &Module, modules: &BTreeMap<Module, BTreeSet<Module>>) -> Module {
    let up = path.iter().take_while(|part| *part == "super").count();
    let below = |parent: &[String], rest: &[String]| [parent, rest].concat();
    match path.first().map(String::as_str) {
        Some("crate") => path[1..].to_vec(),
        Some("self") => below(module, &path[1..]),
        Some("super") => below(&module[..module.len().saturating_sub(up)], &path[up..]),
        Some(_) if modules.contains_key(&below(module, &path[..1])) => below(module, path),
        _ => Module::new(),
    }
}

/// All modules of a crate except test modules, each with the paths that it uses.
fn modules(krate: &Path) -> BTreeMap<Module, BTreeSet<Module>> {
    let mut found = BTreeMap::new();
    let mut next = vec![(Module::new(), krate.join("lib.rs"), krate.to_path_buf())];
    while let Some((module, file, folder)) = next.pop() {
        let text = fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let parsed = syn::parse_file(&text).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        for item in &parsed.items {
            let Item::Mod(inner) = item else { continue };
            if inner.content.is_none() && !is_for_tests(&inner.attrs) {
                let name = inner.ident.to_string();
                let (below, beside) = (folder.join(&name), folder.join(format!("{name}.rs")));
                let named = inner.attrs.iter().find_map(named).map(|named| file.with_file_name(named));
                let usual = if beside.exists() { beside } else { below.join("mod.rs") };
                let file = named.unwrap_or(usual);
                next.push(([module.clone(), vec![name]].concat(), file, below));
            }
        }
        found.insert(module, used(&parsed));
    }
    found
}

/// The paths that a file uses.
fn used(file: &syn::File) -> BTreeSet<Module> {
    let mut paths = Paths::default();
    paths.visit_file(file);
    // Expand paths that start with an imported name, which may be a module.
    let longer = |path: &Module| {
        let imported = paths.imported.get(path.first()?)?;
        Some([imported, &path[1..]].concat())
    };
    paths.found.iter().map(|path| longer(path).unwrap_or_else(|| path.clone())).collect()
}

#[derive(Default)]
struct Paths {
    found: BTreeSet<Module>,
    imported: BTreeMap<String, Module>,
}

impl Paths {
    fn import(&mut self, before: &Module, tree: &UseTree) {
        let with = |name: String| [before.clone(), vec![name]].concat();
        match tree {
            UseTree::Path(path) => self.import(&with(path.ident.to_string()), &path.tree),
            UseTree::Group(group) => group.items.iter().for_each(|tree| self.import(before, tree)),
            UseTree::Name(name) if name.ident == "self" => self.keep(before.clone()),
            UseTree::Name(name) => self.keep(with(name.ident.to_string())),
            UseTree::Rename(name) => _ = self.found.insert(with(name.ident.to_string())),
            UseTree::Glob(_) => _ = self.found.insert(before.clone()),
        }
    }

    fn keep(&mut self, path: Module) {
        if let Some(name) = path.last().filter(|_| path.len() > 1) {
            self.imported.insert(name.clone(), path.clone());
        }
        self.found.insert(path);
    }
}

impl Visit<'_> for Paths {
    fn visit_item(&mut self, item: &Item) {
        match item {
            Item::Mod(inner) if is_for_tests(&inner.attrs) => {}
            Item::Use(import) if is_for_tests(&import.attrs) => {}
            Item::Use(import) => self.import(&Module::new(), &import.tree),
            item => visit::visit_item(self, item),
        }
    }

    fn visit_path(&mut self, path: &syn::Path) {
        if path.segments.len() > 1 {
            self.found.insert(path.segments.iter().map(|part| part.ident.to_string()).collect());
        }
        visit::visit_path(self, path);
    }
}

/// The file that `#[path = "…"]` names.
fn named(attribute: &Attribute) -> Option<String> {
    let syn::Meta::NameValue(path) = &attribute.meta else { return None };
    match &path.value {
        syn::Expr::Lit(syn::ExprLit { lit: syn::Lit::Str(text), .. }) if path.path.is_ident("path") => {
            Some(text.value())
        }
        _ => None,
    }
}

fn is_for_tests(attributes: &[Attribute]) -> bool {
    attributes.iter().any(|attribute| {
        attribute.path().is_ident("cfg") && attribute.parse_args::<syn::Ident>().is_ok_and(|of| of == "test")
    })
}
