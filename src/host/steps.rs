//! Telling the person at the terminal what is going on: one line per step with its time, and what a long step
//! waits for.

use std::{
    io::{self, Write},
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};

/// After how long a step says what it waits for, and how often again.
const PATIENCE: Duration = Duration::from_secs(5);

/// Prints a command's result. A reader that has ended, such as `head`, is no error.
///
/// # Errors
/// When the standard output cannot be written for another reason.
pub fn print(text: &str) -> crate::Result<()> {
    Ok(admin::print(text)?)
}

/// Prints a line of progress. A change of a host goes on when nobody reads it.
fn progress(line: &str) {
    let _ = writeln!(io::stdout(), "{line}");
}

/// Prints steps to the standard output, or nothing.
pub struct Steps {
    quiet: bool,
    position: Mutex<Position>,
}

/// How far a command has come.
#[derive(Clone, Debug, Default)]
pub(crate) struct Position {
    /// The step that was begun last.
    pub(crate) step: Option<String>,
    /// Whether that step has succeeded.
    pub(crate) is_done: bool,
    /// Whether no further step may begin.
    is_halted: bool,
    /// Whether the command waits before such a step.
    pub(crate) is_parked: bool,
}

/// What a running step may say.
pub struct Say {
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

    /// The voice of a step that has no line of its own.
    #[must_use]
    pub fn say(&self) -> Say {
        Say { quiet: self.quiet, last: Instant::now() }
    }

    /// Performs a step.
    ///
    /// # Errors
    /// What `work` gives.
    pub fn step<T, E>(
        &self,
        name: &str,
        work: impl FnOnce(&mut Say) -> std::result::Result<T, E>,
    ) -> std::result::Result<T, E> {
        self.begin(name);
        let start = Instant::now();
        let done = work(&mut self.say());
        self.lock().is_done = done.is_ok();
        let mark = if done.is_ok() { "ok    " } else { "failed" };
        if !self.quiet {
            progress(&format!("{mark}  {name:<44} {:>6.1} s", start.elapsed().as_secs_f64()));
        }
        done
    }

    /// Lets no further step begin: the command's thread waits there until the process exits.
    pub(crate) fn halt(&self) {
        self.lock().is_halted = true;
    }

    pub(crate) fn position(&self) -> Position {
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

impl Say {
    /// Says what the step waits for, if that takes long.
    pub fn waiting(&mut self, text: &str) {
        if self.last.elapsed() >= PATIENCE {
            self.note(text);
        }
    }

    /// Says what the step has met.
    pub(crate) fn note(&mut self, text: &str) {
        if !self.quiet {
            progress(&format!("  …     {text}"));
        }
        self.last = Instant::now();
    }
}
