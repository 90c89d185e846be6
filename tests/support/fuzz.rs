//! Fuzz targets as unit tests, so that they reach private parsers. A target is a test named `fuzz_NAME`.
//!
//! In an ordinary run, a target checks only its seeds. `tests/fuzz` links libFuzzer into the test program, and names a
//! folder for the corpus in `TRIREME_FUZZ_DIR`.

mod libfuzzer;

use std::path::Path;

/// Runs `check` on the seeds, and under `tests/fuzz` on inputs that are derived from them.
pub fn bytes(seeds: impl IntoIterator<Item = impl AsRef<[u8]>>, check: fn(&[u8])) {
    run(seeds, check);
}

/// As [`bytes`], for a parser of text.
pub fn text(seeds: impl IntoIterator<Item = impl AsRef<[u8]>>, check: fn(&str)) {
    run(seeds, move |input| check(&String::from_utf8_lossy(input)));
}

fn run(seeds: impl IntoIterator<Item = impl AsRef<[u8]>>, check: impl Fn(&[u8]) + Send + Sync + 'static) {
    let seeds: Vec<_> = seeds.into_iter().map(|seed| seed.as_ref().to_vec()).collect();
    assert!(!seeds.is_empty(), "a fuzz target needs seeds");
    seeds.iter().for_each(|seed| check(seed));
    if let Some(folder) = std::env::var_os("TRIREME_FUZZ_DIR") {
        libfuzzer::run(Path::new(&folder), &seeds, Box::new(check));
    }
}
