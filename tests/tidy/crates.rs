//! Checks the crates of the workspace: which may depend on which, their place in the code map, and that all use the
//! same features of their dependencies.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    process::Command,
};

use crate::{assert_none, code_files, keys, manifest, read, root};

/// The groups of crates, from the lowest layer up, and the other groups that each may depend on. A crate belongs to the
/// first group whose folder contains it. The volumes' manager runs in a master's agent, and so is on the layer of hosts.
const LAYERS: &[(&str, &[&str])] = &[
    ("src/model", &[]),
    ("src/shared", &["src/model"]),
    ("raft", &["src/shared"]),
    ("src/control", &["src/model", "src/shared", "raft"]),
    ("src/volumes/manager", &["src/model", "src/shared", "src/control", "src/volumes", "src/host"]),
    ("src/volumes", &["src/model", "src/shared"]),
    ("src/node", &["src/model", "src/shared", "src/volumes"]),
    ("src/host", &["src/model", "src/shared", "raft", "src/control", "src/volumes", "src/volumes/manager"]),
];

/// The folder of each crate, and the crates of the workspace that it may depend on. Dev-dependencies are not
/// restricted.
const ARROWS: &[(&str, &[&str])] = &[
    // Layers that components share.
    ("src/model/go-duration", &[]),
    ("src/model/meta", &["go-duration"]),
    ("src/model/api", &["go-duration", "meta"]),
    ("src/model/strategy", &["api"]),
    ("src/control/encryption", &["api", "serve", "strategy"]),
    ("src/volumes/model", &["meta"]),
    ("src/volumes/node", &["meta", "platform", "serve", "volume-model", "process"]),
    ("src/shared/etcd", &[]),
    ("src/shared/cri", &["serve"]),
    ("src/shared/platform", &[]),
    ("src/shared/ping", &[]),
    ("src/shared/process", &[]),
    ("src/shared/serve", &["go-duration", "platform"]),
    ("src/shared/relay", &["meta", "platform", "serve"]),
    ("src/shared/client", &["meta", "platform", "serve"]),
    // Components. Only the API server and the operator's commands reach the store.
    ("raft", &["etcd", "platform", "serve"]),
    ("src/control/apiserver", &["api", "encryption", "etcd", "platform", "serve", "strategy"]),
    ("src/control/scheduler", &["api", "client", "meta", "platform", "serve"]),
    ("src/control/controllers", &["client", "meta", "serve"]),
    (
        "src/node/kubelet",
        &[
            "api",
            "client",
            "cri",
            "meta",
            "platform",
            "ping",
            "serve",
            "strategy",
            "volume-model",
            "volume-node",
            "process",
        ],
    ),
    ("src/node/proxy", &["client", "meta", "ping", "serve", "process"]),
    ("src/node/dns", &["client", "platform", "serve"]),
    ("src/shared/pki", &["meta", "serve"]),
    // Hosts. The scheduler is only a library here, which says on which nodes a pod could run.
    ("src/host/base", &["pki", "client", "meta", "process"]),
    ("src/host/config", &["pki", "host-base", "meta", "relay", "serve"]),
    ("src/host/machine", &["pki", "cri", "host-base", "host-config", "meta", "serve", "process"]),
    (
        "src/host/cluster",
        &["pki", "client", "etcd", "host-base", "host-config", "machine", "meta", "serve", "process"],
    ),
    (
        "src/host/backup",
        &[
            "pki",
            "cluster",
            "encryption",
            "etcd",
            "host-base",
            "host-config",
            "machine",
            "meta",
            "raft",
            "serve",
            "volume-model",
            "process",
        ],
    ),
    ("src/host/cluster-file", &["pki", "host-base", "host-config", "machine"]),
    ("src/host/undo", &["api", "backup", "client", "cluster", "host-base", "meta", "volume-manager"]),
    (
        "src/volumes/manager",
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
            "process",
        ],
    ),
    (
        "src/host/commands",
        &[
            "pki",
            "api",
            "cluster-file",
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
            "ping",
            "raft",
            "serve",
            "undo",
            "volume-manager",
            "volume-model",
            "process",
        ],
    ),
    // The start of components.
    ("src/control/launch", &["apiserver", "client", "controllers", "etcd", "platform", "raft", "scheduler"]),
    ("src/host/dev", &["pki", "client", "host-config", "machine", "meta", "platform", "relay", "serve"]),
    // Harnesses.
    ("chaos/sandbox", &["host-base", "host-config", "machine", "process", "relay"]),
    ("chaos/guarantees", &[]),
    ("chaos/simulation", &["platform"]),
    (
        "chaos",
        &[
            "pki",
            "client",
            "dev",
            "etcd",
            "guarantees",
            "host-base",
            "host-config",
            "meta",
            "launch",
            "platform",
            "raft",
            "relay",
            "sandbox",
            "serve",
            "simulation",
            "support",
        ],
    ),
    ("tests/benchmarks", &["chaos", "client", "dev", "sandbox", "scheduler", "support"]),
    ("tests/bucket", &["host-config"]),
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
fn groups_are_layers() {
    let group = |folder: &str| LAYERS.iter().find(|(group, _)| Path::new(folder).starts_with(group));
    let folders: BTreeMap<String, &str> =
        ARROWS.iter().map(|(folder, _)| (package(folder), *folder)).collect();
    let mut wrong = Vec::new();
    for (folder, used) in
        ARROWS.iter().filter(|(folder, _)| !folder.starts_with("chaos") && !folder.starts_with("tests"))
    {
        let (own, below) = group(folder).unwrap_or_else(|| panic!("{folder} is in no group"));
        let allowed =
            |used: &&str| group(used).is_some_and(|(group, _)| group == own || below.contains(group));
        let forbidden = used.iter().map(|used| folders[*used]).filter(|used| !allowed(used));
        wrong.extend(forbidden.map(|used| format!("{folder} must not depend on {used}")));
    }
    assert_none(wrong, "move the shared code into a lower group");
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
    let in_row = |folder: &str, name: &str| {
        map.lines().any(|row| row.starts_with(&format!("| `{folder}`")) && row.contains(&format!("`{name}`")))
    };
    let is_named = |folder: &str| {
        let (group, name) = folder.rsplit_once('/').unwrap_or((folder, folder));
        in_row(group, name)
    };
    assert_none(
        folders.filter(|folder| !is_named(folder)).map(String::from),
        "the row of its group in the code map of docs/architecture.md must name it, in backticks",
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
