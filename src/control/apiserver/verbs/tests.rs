//! Checks that the verbs are generic: no string literal in them is a built-in kind, resource or API group.

use api::Catalog;
use std::{collections::BTreeSet, fs, path::Path};

/// The kinds, resources, groups and group versions of the catalog, and the subresources that only built-in kinds
/// have.
fn builtin_names() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for r in Catalog::complete().iter() {
        names.extend([r.kind.clone(), r.plural.clone(), r.group.clone(), r.group_version()]);
        for subresource in &r.subresources {
            names.extend([subresource.name.clone(), subresource.gvk.kind.clone()]);
        }
    }
    // Custom resources have both subresources, and `v1` is also the version of options such as DeleteOptions.
    names.retain(|name| !matches!(name.as_str(), "" | "status" | "scale" | "v1"));
    names
}

/// The names that are string literals in a source file, outside its comments and its test module.
fn named<'n>(source: &str, names: &'n BTreeSet<String>) -> Vec<&'n str> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let code: String = code.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    names.iter().filter(|name| code.contains(&format!("\"{name}\""))).map(String::as_str).collect()
}

/// The source files of the module at `path` (without extension) and of its submodules, except tests.
fn sources(path: &Path) -> Vec<(String, String)> {
    let file = path.with_extension("rs");
    let mut found = vec![(file.display().to_string(), fs::read_to_string(&file).unwrap())];
    for entry in fs::read_dir(path).into_iter().flatten() {
        let child = entry.unwrap().path();
        if child.extension().is_some_and(|extension| extension == "rs") && !child.ends_with("tests.rs") {
            found.extend(sources(&child.with_extension("")));
        }
    }
    found
}

#[test]
fn the_verbs_name_no_kind() {
    let (names, files) = (builtin_names(), sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("verbs")));
    assert!(files.len() > 10, "the files of the verbs are found");
    for (file, source) in files {
        let found = named(&source, &names);
        assert!(
            found.is_empty(),
            "{file} names {found:?}: add a method to `Strategy` or a row to `side_effects`"
        );
    }
}

#[test]
fn named_kinds_are_found() {
    let names = builtin_names();
    let check = |source: &str, expect: &[&str]| assert_eq!(named(source, &names), expect, "{source}");
    check(r#"r.kind == "Namespace" || r.plural == "leases""#, &["Namespace", "leases"]);
    check(r#"("apps", "Eviction", "resize", "batch/v1")"#, &["Eviction", "apps", "batch/v1", "resize"]);
    check("// \"Pod\"\nf(\"status\");\n#[cfg(test)]\nmod tests { \"Pod\" }", &[]);
}
