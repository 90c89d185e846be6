//! A command's output: a line for each step with its duration, notes on what a slow step is waiting for, and the result.

use std::{
    io::{self, Write},
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;

/// The delay before, and between, a step's waiting notes.
const NOTE_INTERVAL: Duration = Duration::from_secs(5);

/// The flag of the commands that only print.
#[derive(clap::Args, Clone, Debug)]
pub struct OutputFlags {
    /// Output format.
    #[arg(short, long, value_enum, default_value = "table")]
    pub output: Output,
}

/// An output format.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum Output {
    /// Human-readable text.
    Table,
    /// JSON.
    Json,
}

impl Output {
    /// The text of a list in JSON.
    pub fn json(items: impl IntoIterator<Item = Value>) -> String {
        format!("{:#}\n", Value::from_iter(items))
    }
}

/// Prints a command's result. A broken pipe, as with `head`, is not an error.
///
/// # Errors
/// When the standard output cannot be written for another reason.
pub fn print(text: &str) -> crate::Result<()> {
    Ok(pki::print(text)?)
}

/// Prints a command's result, and then calls `forget` to remove the records by which a second run would finish the
/// command. In the other order, a kill could lose the result, which may name files that were set aside. Returns an empty
/// result.
///
/// # Errors
/// The error of `forget`, or else that of [`print()`].
pub fn conclude(text: &str, forget: impl FnOnce() -> crate::Result<()>) -> crate::Result<String> {
    let printed = print(text);
    forget().and(printed).map(|()| String::new())
}

/// Replaces control characters in text that a host or a user wrote, so that a terminal does not interpret them.
pub fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Rows below a heading, in aligned columns. A cell may have the text of a user or a node.
pub fn table<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let rows: Vec<_> = std::iter::once(head.map(str::to_owned)).chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0) + 3;
    let widths: [usize; N] = std::array::from_fn(width);
    let line = |row: &[String; N]| {
        let cells: String = row.iter().zip(widths).map(|(cell, width)| format!("{cell:<width$}")).collect();
        printable(cells.trim_end()) + "\n"
    };
    rows.iter().map(line).collect()
}

/// Prints a progress line. Write errors are ignored, so that a closed output does not abort a change to the
/// host.
fn print_progress(line: &str) {
    let _ = writeln!(io::stdout(), "{line}");
}

/// Prints steps to the standard output, or nothing.
pub struct Steps {
    quiet: bool,
    position: Mutex<Position>,
}

/// The progress of a command.
#[derive(Clone, Debug, Default)]
pub struct Position {
    /// The most recently started step.
    pub step: Option<String>,
    /// Whether that step has succeeded.
    pub(crate) is_done: bool,
    /// Whether new steps are blocked.
    is_halted: bool,
    /// Whether the command's thread is parked before a blocked step.
    pub(crate) is_parked: bool,
}

/// Prints the notes of a running step.
pub struct StepProgress {
    quiet: bool,
    last: Instant,
}

impl Steps {
    /// Prints a line per step.
    #[must_use]
    pub fn printed() -> Self {
        Self { quiet: false, position: Mutex::default() }
    }

    /// For tests.
    #[must_use]
    pub fn quiet() -> Self {
        Self { quiet: true, position: Mutex::default() }
    }

    /// A printer for notes outside any step.
    #[must_use]
    pub fn progress(&self) -> StepProgress {
        StepProgress { quiet: self.quiet, last: Instant::now() }
    }

    /// Performs a step.
    ///
    /// # Errors
    /// The error of `work`.
    pub fn step<T, E>(
        &self,
        name: &str,
        work: impl FnOnce(&mut StepProgress) -> std::result::Result<T, E>,
    ) -> std::result::Result<T, E> {
        self.begin(name);
        let start = Instant::now();
        let done = work(&mut self.progress());
        self.lock().is_done = done.is_ok();
        let mark = if done.is_ok() { "ok    " } else { "failed" };
        if !self.quiet {
            print_progress(&format!("{mark}  {name:<44} {:>6.1} s", start.elapsed().as_secs_f64()));
        }
        done
    }

    /// Blocks new steps: the command's thread parks before the next one until the process exits.
    pub fn halt(&self) {
        self.lock().is_halted = true;
    }

    pub fn position(&self) -> Position {
        self.lock().clone()
    }

    fn begin(&self, name: &str) {
        let mut position = self.lock();
        if position.is_halted {
            position.is_parked = true;
            drop(position);
            loop {
                std::thread::park();
            }
        }
        (position.step, position.is_done) = (Some(name.to_owned()), false);
    }

    fn lock(&self) -> MutexGuard<'_, Position> {
        self.position.lock()
    }
}

impl StepProgress {
    /// Prints what the step is waiting for, at most once every five seconds.
    pub fn waiting(&mut self, text: &str) {
        if self.last.elapsed() >= NOTE_INTERVAL {
            self.note(text);
        }
    }

    /// Prints a note immediately.
    pub fn note(&mut self, text: &str) {
        if !self.quiet {
            print_progress(&format!("  …     {text}"));
        }
        self.last = Instant::now();
    }
}
