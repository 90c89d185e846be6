//! Checks that every release has a number of its own, and its steps in the manual.

use crate::{manifest, read, root};

#[test]
fn versions_increase_and_have_upgrade_steps() {
    let releases = read(&root().join("deploy/releases"));
    let manual = read(&root().join("docs/releases.md"));
    let workspace = manifest(root());
    let current = workspace["workspace"]["package"]["version"].as_str().expect("the workspace has a version");
    let released = releases.lines().filter(|line| !line.starts_with('#'));
    let versions: Vec<&str> = released.filter_map(|line| line.split(' ').next()).chain([current]).collect();
    let numbers = |version: &str| -> Vec<u32> {
        version.split('.').map(|part| part.parse().expect("a version has only numbers")).collect()
    };
    assert!(versions.len() > 1, "deploy/releases lists no release");
    assert!(
        versions.is_sorted_by(|older, newer| numbers(older) < numbers(newer)),
        "the versions in deploy/releases, and then that in Cargo.toml, must increase: {versions:?}"
    );
    let oldest = format!("pub const OLDEST: &str = \"{}\";", versions[0]);
    assert!(
        read(&root().join("src/host/base/release.rs")).contains(&oldest),
        "deploy/releases must begin with the oldest accepted release"
    );
    for version in versions {
        let has_section = manual.lines().any(|line| line.starts_with("## ") && line.ends_with(version));
        assert!(has_section, "docs/releases.md needs a section for {version}");
    }
}
