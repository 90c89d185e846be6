//! Formatting of errors with their causes, for logs, events and messages.

use std::{error::Error, iter::successors};

/// An error and all its causes on one line, separated by colons.
pub fn chain(error: &dyn Error) -> String {
    let causes = successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// The innermost cause of an error, which is the most specific message.
pub fn root_cause(error: &dyn Error) -> String {
    match error.source() {
        Some(cause) => root_cause(cause),
        None => error.to_string(),
    }
}
