//! Checks the crates of the workspace: which may depend on which, their place in the code map, and that all use the
//! same features of their dependencies.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use crate::{assert_none, code_files, keys, manifest, read, root};

/// The folder of each crate, and the crates of the workspace that it may depend on. Dev-dependencies are not
/// restricted.
const ARROWS: &[(&str, &[&str])] = &[
    // Layers that components share.
    ("src/meta", &[]),
    ("src/api", &["meta"]),
    ("src/strategy", &["api"]),
    ("src/encryption", &["api", "serve", "strategy"]),
    ("src/volume-model", &["meta"]),
    ("src/etcd", &[]),
    ("src/cri", &["serve"]),
    ("src/platform", &[]),
    ("src/probe", &[]),
    ("src/serve", &["platform"]),
    ("src/client", &["meta", "platform", "serve"]),
    // Components. Only the API server and the operator's commands reach the store.
    ("raft", &["etcd", "platform", "serve"]),
    ("src/apiserver", &["api", "encryption", "etcd", "platform", "serve", "strategy"]),
    ("src/scheduler", &["api", "client", "meta", "platform", "serve"]),
    ("src/controllers", &["client", "meta", "serve"]),
    (
        "src/kubelet",
        &["api", "client", "cri", "meta", "platform", "probe", "serve", "strategy", "volume-model"],
    ),
    ("src/proxy", &["client", "meta", "probe", "serve"]),
    ("src/dns", &["client", "platform", "serve"]),
    ("src/admin", &["meta", "serve"]),
    // Hosts. The scheduler is only a library here, which says on which nodes a pod could run.
    ("src/host-base", &["admin", "client", "meta"]),
    ("src/host-config", &["admin", "host-base", "meta", "serve"]),
    ("src/machine", &["admin", "cri", "host-base", "host-config", "meta", "serve"]),
    (
        "src/cluster",
        &["admin", "client", "etcd", "host-base", "host-config", "machine", "meta", "serve", "volume-model"],
    ),
    (
        "src/backup",
        &[
            "admin",
            "cluster",
            "encryption",
            "etcd",
            "host-base",
            "host-config",
            "meta",
            "raft",
            "serve",
            "volume-model",
        ],
    ),
    ("src/apply", &["admin", "host-base", "host-config"]),
    ("src/undo", &["api", "backup", "client", "cluster", "host-base", "meta"]),
    (
        "src/volume-manager",
        &[
            "backup",
            "client",
            "cluster",
            "host-base",
            "host-config",
            "machine",
            "meta",
            "scheduler",
            "volume-model",
        ],
    ),
    (
        "src/host",
        &[
            "admin",
            "api",
            "apply",
            "backup",
            "client",
            "cluster",
            "encryption",
            "etcd",
            "host-base",
            "host-config",
            "machine",
            "meta",
            "platform",
            "probe",
            "raft",
            "serve",
            "undo",
            "volume-manager",
            "volume-model",
        ],
    ),
    // The start of components.
    ("src/plane", &["apiserver", "client", "controllers", "etcd", "platform", "raft", "scheduler"]),
    ("src/dev", &["admin", "client", "host-config", "meta", "platform", "serve"]),
    // Harnesses.
    ("chaos/sandbox", &["host-base", "host-config", "machine"]),
    ("chaos/guarantees", &[]),
    ("chaos/simulation", &["platform"]),
    (
        "chaos",
        &[
            "admin",
            "client",
            "dev",
            "etcd",
            "guarantees",
            "host-base",
            "host-config",
            "meta",
            "plane",
            "platform",
            "raft",
            "sandbox",
            "scheduler",
            "serve",
            "simulation",
            "support",
        ],
    ),
    ("tests/support", &[]),
    ("tests/tidy", &[]),
    ("tests/unify", &[]),
];

#[test]
fn arrows_point_one_way() {
    let names: BTreeSet<String> = ARROWS.iter().map(|(folder, _)| package(folder)).collect();
    let mut wrong = Vec::new();
    for (folder, allowed) in ARROWS {
        let manifest = manifest(&root().join(folder));
        let own = keys(manifest.get("dependencies")).filter(|used| names.contains(used));
        let forbidden = own.filter(|used| !allowed.contains(&used.as_str()));
        wrong.extend(forbidden.map(|used| format!("{folder} must not depend on {used}")));
    }
    assert_none(wrong, "components may communicate only through their network APIs");
}

#[test]
fn every_crate_has_a_row() {
    let files = code_files();
    let folders = files.iter().filter_map(|file| file.strip_suffix("/Cargo.toml"));
    let unlisted = folders.filter(|folder| ARROWS.iter().all(|(row, _)| row != folder));
    assert_none(unlisted.map(String::from), "give the crate a row in ARROWS");
}

#[test]
fn the_code_map_names_every_folder() {
    let map = read(&root().join("docs/architecture.md"));
    let folders = ARROWS.iter().map(|(folder, _)| *folder).chain(["tests", "deploy", "docs"]);
    assert_none(
        folders.filter(|folder| !map.contains(&format!("`{folder}`"))).map(String::from),
        "the code map in docs/architecture.md must name it, in backticks",
    );
}

/// Otherwise `cargo test -p CRATE` compiles dependencies that a test of the workspace has compiled already.
#[test]
fn every_crate_is_tested_with_the_features_of_the_workspace() {
    let workspace = features(&["--workspace"]);
    let mut wrong = Vec::new();
    for name in ARROWS.iter().map(|(folder, _)| package(folder)).chain(["trireme".into()]) {
        for (dependency, sets) in features(&["--package", &name]) {
            let others = sets.difference(&workspace[&dependency]);
            wrong.extend(others.map(|features| format!("{name}: {dependency} with [{features}]")));
        }
    }
    assert_none(wrong, "add the dev-dependency unify, or run `cargo hakari generate`");
}

/// The sets of features with which each dependency is compiled for the tests of the selected packages. Build scripts
/// and macros can have a set of their own.
fn features(selection: &[&str]) -> BTreeMap<String, BTreeSet<String>> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--target=host-tuple", "--prefix=none", "--format={p}|{f}|"])
        .args(selection)
        .current_dir(root())
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let mut found = BTreeMap::<String, BTreeSet<String>>::new();
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        if let [dependency, features, _] = line.split('|').collect::<Vec<_>>()[..] {
            found.entry(dependency.into()).or_default().insert(features.into());
        }
    }
    assert!(!found.is_empty(), "cargo tree printed no package");
    found
}

/// The name of the package in a folder.
fn package(folder: &str) -> String {
    manifest(&root().join(folder))["package"]["name"].as_str().expect("a package has a name").to_owned()
}
