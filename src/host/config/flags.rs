//! Layers of a component's flags, in which a later one overrides an earlier one.

/// List-valued flags that are appended instead of overridden, to keep the values that the cluster depends on.
const ADDITIVE_FLAGS: [&str; 6] = [
    "--enable-admission-plugins",
    "--node-labels",
    "--register-with-taints",
    "--requestheader-allowed-names",
    "--service-account-issuer",
    "--service-account-key-file",
];

/// The name of a flag, without its value.
pub fn name(word: &str) -> Option<&str> {
    word.split('=').next().filter(|name| name.starts_with("--"))
}

/// Returns `earlier` without the flags that `later` overrides, followed by `later`.
pub fn merge_flags(earlier: Vec<String>, later: Vec<String>) -> Vec<String> {
    let is_set =
        |flag: &str| !ADDITIVE_FLAGS.contains(&flag) && later.iter().any(|word| name(word) == Some(flag));
    // A word that is not a flag is the value of the preceding flag.
    let mut keeps = true;
    let mut kept = earlier;
    kept.retain(|word| {
        keeps = name(word).map_or(keeps, |flag| !is_set(flag));
        keeps
    });
    [kept, later].concat()
}
