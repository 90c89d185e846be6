//! Finds panics in the components' logs. A component survives most panics, so every test on a cluster must look.

use std::fs;

use crate::{Error, Result, Sandbox};

/// The panics of Rust and Go programs in a log, each with the line after it.
pub fn in_log(log: &str) -> impl Iterator<Item = String> {
    let is_panic = |line: &str| line.contains(" panicked at ") || line.starts_with("panic: ");
    let lines = log.lines().zip(log.lines().skip(1).chain([""]));
    lines
        .filter(move |(line, _)| is_panic(line))
        .map(|(line, next)| format!("{line} {next}").trim().to_owned())
}

impl Sandbox {
    /// Fails if a component has panicked since the sandbox was created.
    pub fn check_panics(&self) -> Result<()> {
        for status in self.status() {
            let log = self.host(&status.host)?.path(&format!("{}.log", status.component));
            // A component that has never started has no log.
            let bytes = fs::read(&log).unwrap_or_default();
            if let Some(text) = in_log(&String::from_utf8_lossy(&bytes)).next() {
                return Err(Error::Panic { log, text });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn panics_are_found_with_their_message() {
        let log = "INFO no panic here\nthread 'main' panicked at a.rs:1:1:\nboom\nINFO ok\npanic: nil map";
        let found: Vec<String> = super::in_log(log).collect();
        assert_eq!(found, ["thread 'main' panicked at a.rs:1:1: boom", "panic: nil map"]);
    }
}
