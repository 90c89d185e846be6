//! Compares the keys that all masters must share, by their fingerprints.

use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use host_base::sha256_hex;
use host_config::components::Host;
use parking_lot::Mutex;
use pki::{ENCRYPTION_CONFIG_FILE, TOKEN_KEYS_FILE};
use serde_json::Value;

use super::problem::{Problem, problem};

/// The files below `pki/`, each with the effect of a difference.
const FILES: [(&str, &str); 3] = [
    (ENCRYPTION_CONFIG_FILE, "one may encrypt Secrets that the other cannot read"),
    (TOKEN_KEYS_FILE, TOKENS),
    ("sa.key", TOKENS),
];
const TOKENS: &str = "one may refuse the service account tokens of the other";
const FINGERPRINT_LENGTH: usize = 16;

/// A short hash for each file that a host has.
pub(super) type Fingerprints = BTreeMap<String, String>;

pub(super) fn fingerprints(host: &Host) -> Fingerprints {
    let pki = host.paths.pki();
    FILES.iter().filter_map(|&(file, _)| Some((file.to_owned(), of_file(&pki.join(file))?))).collect()
}

/// The agent asks every few seconds, so a file is read only when it has changed.
fn of_file(path: &Path) -> Option<String> {
    static KNOWN: Mutex<BTreeMap<PathBuf, (String, String)>> = Mutex::new(BTreeMap::new());
    let found = fs::metadata(path).ok()?;
    let version = format!("{} {} {}.{}", found.ino(), found.len(), found.ctime(), found.ctime_nsec());
    let mut known = KNOWN.lock();
    if known.get(path).is_none_or(|(last, _)| *last != version) {
        known.insert(path.into(), (version, fingerprint(&fs::read_to_string(path).ok()?)));
    }
    Some(known[path].1.clone())
}

/// Comments, layout and line ends do not count.
fn fingerprint(text: &str) -> String {
    let config = serde_saphyr::from_str::<Value>(text).ok().filter(Value::is_object);
    let content = config.map_or_else(
        || text.split_whitespace().collect(),
        |mut config| {
            config.sort_all_objects();
            config.to_string()
        },
    );
    sha256_hex(content.as_bytes())[..FINGERPRINT_LENGTH].into()
}

/// The files in which the master `name` differs from this one. One that has published no fingerprints differs in none.
pub(super) fn problems(own: &Fingerprints, name: &str, theirs: &Fingerprints) -> Vec<Problem> {
    let remedy = "if trireme certs rotate-keys runs, wait; if it was interrupted, run it again. Otherwise give both masters \
                  one file with all keys that either has used, and run trireme config apply on each";
    let differing =
        FILES.iter().filter(|(file, _)| !theirs.is_empty() && own.get(*file) != theirs.get(*file));
    let what =
        |(file, effect): &(&str, &str)| format!("has other keys in pki/{file} than this master, so {effect}");
    differing.map(|row| problem(name, what(row), None, remedy)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_file_is_read_again() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("sa.key");
        for text in ["old", "edited"] {
            fs::write(&file, text).unwrap();
            assert_eq!(of_file(&file), Some(fingerprint(text)));
        }
        fs::remove_file(&file).unwrap();
        assert_eq!(of_file(&file), None);
    }

    #[test]
    fn only_other_keys_or_another_order_are_a_difference() {
        let of = |text: &str| Fingerprints::from([(ENCRYPTION_CONFIG_FILE.into(), fingerprint(text))]);
        let own = of("kind: k\nkeys: [a, b]\n");
        let count = |theirs: &Fingerprints| problems(&own, "m2", theirs).len();
        assert_eq!(count(&of("# rotated\r\nkeys:\r\n- a\r\n- b\r\nkind: k")), 0);
        assert_eq!(count(&of("kind: k\nkeys: [b, a]\n")), 1);
        assert_eq!(count(&Fingerprints::new()), 0);
        assert_eq!(count(&[(TOKEN_KEYS_FILE.into(), fingerprint("-----BEGIN"))].into()), 2);
    }
}
