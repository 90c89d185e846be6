//! Compile errors in cel-go's wording and layout.

/// Line and column, from 1.
pub(super) type Position = (isize, isize);

/// The tokens that an expression begins with, as cel-go lists them.
const BEGINNINGS: &str = "{'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, STRING, \
                          BYTES, IDENTIFIER}";

/// Rewrites the parser's errors in cel-go's wording, and converts columns from bytes to characters. Errors
/// after an unexpected token are often spurious.
pub(super) fn errors(text: &str, found: impl Iterator<Item = (Position, String)>) -> Vec<(Position, String)> {
    let mut errors = Vec::new();
    for ((line, column), why) in found {
        let start = usize::try_from(column - 1).unwrap_or_default();
        let split = source_line(text, line).and_then(|source| source.split_at_checked(start));
        let column = split
            .and_then(|(before, _)| isize::try_from(before.chars().count()).ok())
            .map_or(column, |n| n + 1);
        let unexpected = why == "unexpected token";
        let why = match split {
            Some((_, rest)) if unexpected => unexpected_token(rest),
            _ => why.replace("expecting expression", &format!("expecting {BEGINNINGS}")),
        };
        errors.push(((line, column), why));
        if unexpected {
            break;
        }
    }
    errors
}

/// The error for the first token of a text.
fn unexpected_token(text: &str) -> String {
    let word = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
    let operator = ["&&", "||", "==", "!=", "<=", ">="].into_iter().find(|two| text.starts_with(two));
    let length = match operator {
        Some(operator) => operator.len(),
        None if word > 0 => word,
        None => text.chars().next().map_or(0, char::len_utf8),
    };
    let (token, behind) = text.split_at(length);
    let begins = |c: char| c.is_alphanumeric() || "_[{(.-!'\"".contains(c);
    let what = if behind.trim_start().starts_with(begins) { "extraneous" } else { "mismatched" };
    format!("Syntax error: {what} input '{token}' expecting {BEGINNINGS}")
}

/// A line of an expression, counted from 1.
fn source_line(text: &str, line: isize) -> Option<&str> {
    text.split('\n').nth(usize::try_from(line - 1).ok()?)
}

/// Formats errors with their source lines, as cel-go does.
pub(super) fn format_errors(text: &str, mut errors: Vec<(Position, String)>) -> String {
    errors.sort();
    let explain = |((line, column), why): (Position, String)| {
        let (Some(source), Ok(before)) = (source_line(text, line), usize::try_from(column - 1)) else {
            return format!("ERROR: <input>:-1:0: {why}");
        };
        format!("ERROR: <input>:{line}:{column}: {why}\n | {source}\n | {}^", ".".repeat(before))
    };
    errors.into_iter().map(explain).collect::<Vec<_>>().join("\n")
}
