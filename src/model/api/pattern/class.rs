//! Translates character classes from Go's syntax to Rust's, and computes their weights. In Go, `\d`, `\s` and
//! `\w` are ASCII-only, brackets do not nest, and `&&`, `~~` and `--` are not operators.

use std::{collections::BTreeMap, fmt::Write};

use regex::Regex;

use super::scan::{BAD_RANGE, character, consumed, next, skip, syntax_error};

/// Compiled sizes in bytes of: an empty class, an ASCII range, a non-ASCII character, a non-ASCII range, a
/// negation, and the largest Unicode classes.
const EMPTY_SIZE: usize = 64;
const ASCII_SIZE: usize = 8;
const CHARACTER_SIZE: usize = 160;
const RANGE_SIZE: usize = 640;
pub(super) const NEGATION_SIZE: usize = 1024;
const UNICODE_SIZE: usize = 48 << 10;
/// Ranges of the largest Unicode class.
const UNICODE_RANGES: usize = 800;
/// The number of Unicode code points.
const CODE_POINTS: usize = 0x11_0000;

/// A class that matches nothing. It replaces surrogates, which Rust does not support.
const NOTHING: &str = "[a&&b]";
const PERL: [(char, &str); 3] = [('d', "0-9"), ('s', r"\t\n\f\r "), ('w', "0-9A-Za-z_")];
const POSIX: [&str; 14] = [
    "alnum", "alpha", "ascii", "blank", "cntrl", "digit", "graph", "lower", "print", "punct", "space",
    "upper", "word", "xdigit",
];

/// Maps the name of each Unicode class in a pattern to its spelling in that pattern.
pub(super) type Names<'a> = BTreeMap<String, &'a str>;

/// Whether the regex crate knows a Unicode class.
pub(super) fn exists(name: &str) -> bool {
    Regex::new(&format!(r"\p{{{name}}}{{0}}")).is_ok()
}

/// A class that is being parsed.
#[derive(Default)]
pub(super) struct Class<'a> {
    /// The class in Rust's syntax, without its brackets.
    pub(super) text: String,
    pub(super) names: Names<'a>,
    size: usize,
    ranges: usize,
    /// The work of sorting: the regex crate re-sorts all ranges for each added one.
    sorting: usize,
    /// The number of code points, each of which the regex crate visits for case folding.
    codes: usize,
}

impl<'a> Class<'a> {
    /// Compiled size, bytes.
    pub(super) fn size(&self, fold: bool) -> usize {
        let unicode = if self.names.is_empty() { 0 } else { UNICODE_SIZE };
        // Case folding doubles the ranges, and `k` and `s` also fold to non-ASCII characters.
        EMPTY_SIZE + unicode + if fold { 2 * (self.size + CHARACTER_SIZE) } else { self.size }
    }

    /// The weight of compile-time work that is done once, however often the class is repeated.
    pub(super) fn work(&self, fold: bool) -> usize {
        self.sorting + if fold { self.codes / 2 } else { 0 }
    }

    fn count(&mut self, size: usize, ranges: usize, codes: usize) {
        self.size += size;
        self.ranges += ranges;
        self.sorting += self.ranges + 16 * ranges;
        self.codes += codes;
    }

    fn count_ascii(&mut self, negated: bool) {
        if negated { self.count(NEGATION_SIZE, 5, CODE_POINTS) } else { self.count(4 * ASCII_SIZE, 4, 128) }
    }

    /// Adds the characters from `low` to `high`.
    pub(super) fn range(&mut self, low: u32, high: u32) {
        let inner = |code: u32, beside: u32| if char::from_u32(code).is_some() { code } else { beside };
        let _ = match (inner(low, 0xE000), inner(high, 0xD7FF)) {
            (low, high) if low > high => self.text.write_str(NOTHING),
            (low, high) => write!(self.text, r"\x{{{low:x}}}-\x{{{high:x}}}"),
        };
        let size = match high {
            0..0x80 => ASCII_SIZE,
            _ if low == high => CHARACTER_SIZE,
            _ => RANGE_SIZE,
        };
        self.count(size, 1, (high - low + 1) as usize);
    }

    /// Parses a bracketed class. `names_end` returns whether the remaining text contains `:]`.
    pub(super) fn brackets(
        &mut self,
        rest: &mut &'a str,
        names_end: impl Fn(&str) -> bool,
    ) -> Result<(), String> {
        let pattern = *rest;
        skip(rest, "[");
        if skip(rest, "^") {
            self.text.push('^');
            self.size += NEGATION_SIZE;
        }
        loop {
            let start = *rest;
            if start.is_empty() {
                return Err(syntax_error("missing closing ]", pattern));
            }
            let named = self.escaped(rest)? || names_end(start) && self.posix(rest)?;
            if !named {
                let low = character(rest)?;
                let is_range = rest.len() > 1 && !rest.starts_with("-]") && skip(rest, "-");
                let high = if is_range { character(rest)? } else { low };
                if high < low {
                    return Err(syntax_error(BAD_RANGE, consumed(start, rest)));
                }
                self.range(low, high);
            }
            if skip(rest, "]") {
                return Ok(());
            }
        }
    }

    /// Reads `[:alpha:]` or `[:^alpha:]`, if that comes next.
    fn posix(&mut self, rest: &mut &'a str) -> Result<bool, String> {
        let Some((name, behind)) = rest.strip_prefix("[:").and_then(|inner| inner.split_once(":]")) else {
            return Ok(false);
        };
        let written = consumed(rest, behind);
        if !POSIX.contains(&name.strip_prefix('^').unwrap_or(name)) {
            return Err(syntax_error(BAD_RANGE, written));
        }
        self.text.push_str(written);
        self.count_ascii(name.starts_with('^'));
        *rest = behind;
        Ok(true)
    }

    /// Reads a class such as `\d` or `\pL`, if one comes next.
    pub(super) fn escaped(&mut self, rest: &mut &'a str) -> Result<bool, String> {
        let Some(letter) = rest.strip_prefix('\\').and_then(|behind| behind.chars().next()) else {
            return Ok(false);
        };
        let (negated, letter) = (letter.is_ascii_uppercase(), letter.to_ascii_lowercase());
        if letter == 'p' {
            return self.unicode(rest, negated).map(|()| true);
        }
        let Some((_, characters)) = PERL.iter().find(|(known, _)| *known == letter) else { return Ok(false) };
        let _ = write!(self.text, "[{}{characters}]", if negated { "^" } else { "" });
        self.count_ascii(negated);
        *rest = &rest[2..];
        Ok(true)
    }

    fn unicode(&mut self, rest: &mut &'a str, negated: bool) -> Result<(), String> {
        let start = *rest;
        *rest = &start[2..];
        let mut name = if skip(rest, "{") {
            let (name, behind) = rest.split_once('}').ok_or_else(|| syntax_error(BAD_RANGE, start))?;
            *rest = behind;
            name
        } else {
            next(rest);
            &consumed(start, rest)[2..]
        };
        let negated = negated != skip(&mut name, "^");
        let name = name.replace(['_', '-', ' '], "").to_ascii_lowercase();
        if name.is_empty() || !name.bytes().all(|b| b.is_ascii_lowercase()) {
            return Err(syntax_error(BAD_RANGE, consumed(start, rest)));
        }
        if name == "cs" || name == "surrogate" {
            let (low, high) = if negated { (0, char::MAX.into()) } else { (0xD800, 0xDFFF) };
            self.range(low, high);
            return Ok(());
        }
        let _ = write!(self.text, r"\{}{{{name}}}", if negated { 'P' } else { 'p' });
        self.names.insert(name, consumed(start, rest));
        self.count(0, UNICODE_RANGES, CODE_POINTS);
        Ok(())
    }
}
