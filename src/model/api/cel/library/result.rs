//! The results of declaring and of calling a library function.

use cel::{DeclarationError, ExecutionError};

pub(super) type Result<T> = std::result::Result<T, ExecutionError>;
pub(super) type Declared = std::result::Result<(), DeclarationError>;

pub(super) fn failed(function: &str, why: impl ToString) -> ExecutionError {
    ExecutionError::function_error(function, why)
}
