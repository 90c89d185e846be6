//! Runs the programs of the harnesses, none of which takes long.

use std::ffi::OsStr;

use host_base::Result;
use process::{Limit, Output, Program};

/// Runs a program, whatever its exit status.
pub fn output<S: AsRef<OsStr>>(program: &str, arguments: &[S]) -> Result<Output> {
    Ok(process::output(program, arguments, Limit::BRIEF)?)
}

/// Runs a program that must succeed, and returns its standard output.
pub fn run<S: AsRef<OsStr>>(program: &str, arguments: &[S]) -> Result<String> {
    Ok(process::run(program, arguments, Limit::BRIEF)?)
}

/// As [`run`], with a text as the standard input.
pub fn run_with_input<S: AsRef<OsStr>>(program: &str, arguments: &[S], input: &str) -> Result<String> {
    Ok(Program::new(program, Limit::BRIEF).args(arguments).input(input).run()?)
}
