//! Adds the commit to the binary's version, so that the hosts of a partly upgraded cluster can be told apart.

use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output =
        Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn main() {
    let commit = git(&["rev-parse", "--short=7", "HEAD"]).map(|commit| format!(".{commit}"));
    println!("cargo::rustc-env=TRIREME_BUILD={}{}", env!("CARGO_PKG_VERSION"), commit.unwrap_or_default());
    let history = git(&["rev-parse", "--git-path", "logs/HEAD"]);
    println!("cargo::rerun-if-changed={}", history.as_deref().unwrap_or("Cargo.toml"));
}
