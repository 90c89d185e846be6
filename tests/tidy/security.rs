//! Checks that `tests/security.md` has a row for each security case, and that the tests which it names exist.

use std::fs;

use crate::{assert_none, code_files, manifest, read, root};

const CASES: usize = 48;
const STATES: [&str; 3] = ["Holds", "Differs", "Partly"];
/// The folder of the files that the table names without one.
const API_TESTS: &str = "src/control/apiserver/tests/api";

/// Whether a file runs this test: as a function that is ignored at most for what it needs, as a row of `cases!`, or
/// in a step of a script.
fn runs(text: &str, name: &str) -> bool {
    let lines: Vec<&str> =
        text.lines().map(str::trim).filter(|line| !line.starts_with("#[ignore = \"needs ")).collect();
    lines.iter().zip(lines.iter().skip(1)).any(|(before, line)| {
        let is_test = *before == "#[test]" || before.starts_with("#[tokio::test");
        let is_step = line.starts_with("step \"") || line.starts_with("check \"");
        (is_test && line.contains(&format!("fn {name}(")))
            || (name.contains("::") && line.strip_suffix(',') == Some(name))
            || (is_step
                && line.splitn(3, '"').skip(2).flat_map(str::split_whitespace).any(|word| word == name))
    })
}

/// The mistakes in a cell of the form `` `FILE`: `TEST`, `TEST`<br>`FILE`: … ``.
fn mistakes(cell: &str) -> Vec<String> {
    let mut found = Vec::new();
    for group in cell.split("<br>") {
        let spans: Vec<&str> = group.split('`').skip(1).step_by(2).collect();
        let Some((file, names)) = spans.split_first().filter(|(_, names)| !names.is_empty()) else {
            found.push(format!("{group:?} needs a file and a test"));
            continue;
        };
        let folder = if file.contains('/') { "" } else { API_TESTS };
        let text = fs::read_to_string(root().join(folder).join(file)).unwrap_or_default();
        found.extend(
            names.iter().filter(|name| !runs(&text, name)).map(|name| format!("{file} has no test {name}")),
        );
    }
    found
}

#[test]
fn every_security_case_names_its_tests() {
    let page = read(&root().join("tests/security.md"));
    let mut numbers = Vec::new();
    let mut found = Vec::new();
    for line in page.lines() {
        let ["", number, _, state, tests, ""] = line.split('|').map(str::trim).collect::<Vec<_>>()[..] else {
            continue;
        };
        let Ok(number) = number.parse::<usize>() else { continue };
        numbers.push(number);
        assert!(
            STATES.iter().any(|word| state.starts_with(word)),
            "case {number} needs one of the states {STATES:?}"
        );
        found.extend(mistakes(tests).into_iter().map(|mistake| format!("case {number}: {mistake}")));
    }
    assert_eq!(numbers, Vec::from_iter(1..=CASES), "tests/security.md needs one row for each case");
    assert_none(found, "name the test that asserts the case in tests/security.md");
}

#[test]
fn every_crate_denies_unsafe_code() {
    assert_eq!(manifest(root())["workspace"]["lints"]["rust"]["unsafe_code"].as_str(), Some("deny"));
    let is_exempt = |path: &String| {
        let text = || read(&root().join(path));
        (path.ends_with("/Cargo.toml") && !text().contains("[lints]\nworkspace = true"))
            || (path.ends_with(".rs") && text().contains("unsafe_code"))
    };
    let product =
        code_files().into_iter().filter(|path| path.starts_with("src/") || path.starts_with("raft/"));
    assert_none(product.filter(is_exempt), "use the workspace's lints, without an exception for unsafe code");
}

#[test]
fn only_tests_that_run_count() {
    let text = "\n#[test]\n#[ignore = \"needs root\"]\nfn a() {}\nfn b() {}\n#[test]\n#[ignore]\nfn c() {}\nd::e,\nf() { :; }\nstep \"title\" g h1";
    assert_eq!(
        ["a", "b", "c", "d::e", "f", "g"].map(|name| runs(text, name)),
        [true, false, false, true, false, true]
    );
    assert_eq!(["", "`nodes.rs`", "`nodes.rs`: `as_node`"].map(|cell| mistakes(cell).len()), [1; 3]);
}
