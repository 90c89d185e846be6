//! Tests of the selection of controllers.

use super::*;

#[test]
fn choosing_controllers() {
    let check = |list: &str, name: &str, expect: bool| {
        let list: Vec<String> = list.split(',').map(Into::into).collect();
        let row = CONTROLLERS.iter().find(|r| r.alias == name).unwrap();
        assert_eq!(is_wanted(&list, row), expect, "{list:?} {name}");
    };
    check("*", "podgc", true);
    check("*,-podgc", "podgc", false);
    check("*,-pod-garbage-collector-controller", "podgc", false);
    check("deployment", "podgc", false);
    check("deployment,podgc", "podgc", true);
}

#[test]
fn an_unknown_controller_is_named() {
    let check = |list: &str| check_names(&list.split(',').map(Into::into).collect::<Vec<_>>());
    assert_eq!(check("*,-service-lb-controller,podgc,-route"), Ok(()));
    assert!(check("*,-deploymnet").unwrap_err().contains("\"deploymnet\""));
    assert!(check("\"*,-job\"").is_err(), "quotes that a shell has not removed");
}

#[test]
fn names_are_unique() {
    let mut names: Vec<&str> = CONTROLLERS.iter().flat_map(|r| [r.name, r.alias]).collect();
    let count = names.len();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), count);
}
