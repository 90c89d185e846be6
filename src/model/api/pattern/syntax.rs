//! Translates a pattern from Go's syntax to Rust's and computes its weight, in one pass without recursion.
//!
//! No input is copied unparsed, so Rust-only syntax never takes effect. Groups become non-capturing, and
//! flags are repeated on each part that they affect.

use std::fmt::Write;

use super::{
    class::{Class, NEGATION_SIZE, Names},
    scan::{self, TOO_LARGE, consumed, next, skip, syntax_error},
};

/// Size limit of a pattern, bytes.
const MAX_LENGTH: usize = 64 << 10;
/// Weight limit of a pattern: enough for the largest class, repeated as often as Go allows.
const MAX_WEIGHT: usize = 56 << 20;
/// Go's limits on nesting depth and on the product of nested repeat counts.
const MAX_DEPTH: usize = 1000;
const MAX_REPEAT: usize = 1000;
/// The base weight of a pattern, and the weights per translated byte and per automaton state.
const BASE_WEIGHT: usize = 16 << 10;
const BYTE_WEIGHT: usize = 8;
const STATE_WEIGHT: usize = 32;

/// Zero-width assertions and their Rust equivalents.
const BOUNDARIES: [(&str, &str); 4] =
    [(r"\A", r"\A"), (r"\z", r"\z"), (r"\b", r"(?-u:\b)"), (r"\B", r"(?-u:\B)")];

/// A pattern in Rust's syntax.
pub(super) struct Translated<'a> {
    pub(super) text: String,
    pub(super) weight: usize,
    pub(super) depth: usize,
    pub(super) names: Names<'a>,
}

#[derive(Clone, Copy, Default)]
struct Flags {
    /// `i`, `m`, `s` and `U`.
    fold: bool,
    lines: bool,
    dot_all: bool,
    lazy: bool,
}

/// A part of a pattern, or several in a row.
#[derive(Clone, Copy, Default)]
struct Part {
    /// Where it begins in the translation.
    start: usize,
    /// Compiled size, bytes.
    size: usize,
    depth: usize,
    /// The largest product of nested repeat counts; 0 without repetition.
    times: usize,
    is_repetition: bool,
}

/// A group that is open, or the whole pattern.
#[derive(Default)]
struct Group {
    flags: Flags,
    /// The last part, to which a repetition would apply, and all parts before it.
    last: Option<Part>,
    before: Part,
    alternatives: usize,
}

impl Group {
    /// Ends the last part; returns all parts as one.
    fn finish(&mut self) -> Part {
        if let Some(last) = self.last.take() {
            self.before.size += last.size;
            self.before.depth = self.before.depth.max(last.depth);
            self.before.times = self.before.times.max(last.times);
        }
        self.before
    }
}

#[derive(Default)]
struct Translator<'a> {
    pattern: &'a str,
    rest: &'a str,
    /// The distance from the last `:]` to the end of the pattern. It is precomputed so that the parser need
    /// not search the rest of the pattern at each `[:`.
    last_name: usize,
    text: String,
    group: Group,
    around: Vec<Group>,
    /// The weight of compile-time work, in addition to the compiled size.
    work: usize,
    names: Names<'a>,
}

pub(super) fn translate(pattern: &str) -> Result<Translated<'_>, String> {
    if pattern.len() > MAX_LENGTH {
        return Err(syntax_error(&format!("{TOO_LARGE} (the limit is {MAX_LENGTH} bytes)"), pattern));
    }
    let last_name = pattern.rfind(":]").map_or(usize::MAX, |at| pattern.len() - at);
    let mut translator = Translator { pattern, rest: pattern, last_name, ..Translator::default() };
    let mut repetition = None;
    while !translator.rest.is_empty() {
        let start = translator.rest;
        match scan::counts(&mut translator.rest) {
            Some(counts) => translator.repeat(counts, start, repetition.replace(start))?,
            None => {
                repetition = None;
                translator.part()?;
            }
        }
        if translator.around.len() + translator.group.last.map_or(0, |last| last.depth) >= MAX_DEPTH {
            return Err(syntax_error("expression nests too deeply", pattern));
        }
    }
    if !translator.around.is_empty() {
        return Err(syntax_error("missing closing )", pattern));
    }
    let Part { size, depth, .. } = translator.group.finish();
    let weight = BASE_WEIGHT + size + translator.work + BYTE_WEIGHT * translator.text.len();
    if weight <= MAX_WEIGHT {
        Ok(Translated { text: translator.text, weight, depth, names: translator.names })
    } else {
        Err(syntax_error(TOO_LARGE, pattern))
    }
}

impl<'a> Translator<'a> {
    /// Reads anything but a repetition.
    fn part(&mut self) -> Result<(), String> {
        let (flags, start) = (self.group.flags, self.rest);
        match next(&mut self.rest) {
            Some('(') => self.open(start)?,
            Some(')') => self.close()?,
            Some('|') => {
                self.group.finish();
                self.group.before.size += 2 * STATE_WEIGHT;
                // The regex crate merges alternatives that are classes one at a time.
                self.group.alternatives += 1;
                self.work += self.group.alternatives / 4;
                self.text.push('|');
            }
            Some('^') => self.push(if flags.lines { "(?m:^)" } else { "^" }, STATE_WEIGHT),
            Some('$') => self.push(if flags.lines { "(?m:$)" } else { "$" }, STATE_WEIGHT),
            Some('.') => self.push(if flags.dot_all { "(?s:.)" } else { "." }, NEGATION_SIZE),
            _ => {
                self.rest = start;
                self.characters()?;
            }
        }
        Ok(())
    }

    /// Reads a class, an escape or a plain character.
    fn characters(&mut self) -> Result<(), String> {
        let (mut class, last_name) = (Class::default(), self.last_name);
        if self.rest.starts_with('[') {
            class.brackets(&mut self.rest, |rest| rest.len() >= last_name.saturating_add(2))?;
            self.class(class);
        } else if class.escaped(&mut self.rest)? {
            self.class(class);
        } else if let Some((_, rust)) = BOUNDARIES.iter().find(|(go, _)| skip(&mut self.rest, go)) {
            self.push(rust, STATE_WEIGHT);
        } else if skip(&mut self.rest, r"\Q") {
            let (quoted, behind) = self.rest.split_once(r"\E").unwrap_or((self.rest, ""));
            self.rest = behind;
            quoted.chars().for_each(|c| self.literal(c.into()));
        } else {
            let code = scan::character(&mut self.rest)?;
            self.literal(code);
        }
        Ok(())
    }

    fn push(&mut self, text: &str, size: usize) {
        self.group.finish();
        self.group.last = Some(Part { start: self.text.len(), size, ..Part::default() });
        self.text.push_str(text);
    }

    fn literal(&mut self, code: u32) {
        match char::from_u32(code).filter(|_| !self.group.flags.fold) {
            Some(c) => self.push(&regex::escape(c.encode_utf8(&mut [0; 4])), STATE_WEIGHT * c.len_utf8()),
            None => {
                let mut class = Class::default();
                class.range(code, code);
                self.class(class);
            }
        }
    }

    fn class(&mut self, class: Class<'a>) {
        let fold = self.group.flags.fold;
        let (open, close) = if fold { ("(?i:[", "])") } else { ("[", "]") };
        self.push(&[open, &class.text, close].concat(), class.size(fold));
        self.work += class.work(fold);
        self.names.extend(class.names);
    }

    /// Applies a repetition operator to the last part. `start` is the pattern text from this operator on. If
    /// another repetition operator directly precedes it, `earlier` is the text from that one on.
    fn repeat(
        &mut self,
        (least, most): (usize, Option<usize>),
        start: &str,
        earlier: Option<&str>,
    ) -> Result<(), String> {
        let count = most.unwrap_or(least);
        if count > MAX_REPEAT || count < least {
            return Err(syntax_error("invalid repeat count", consumed(start, self.rest)));
        }
        let lazy = skip(&mut self.rest, "?") != self.group.flags.lazy;
        if let Some(earlier) = earlier {
            return Err(syntax_error("invalid nested repetition operator", consumed(earlier, self.rest)));
        }
        let Some(last) = &mut self.group.last else {
            return Err(syntax_error("missing argument to repetition operator", consumed(start, self.rest)));
        };
        last.times = if most == Some(0) { 0 } else { last.times.max(1) * count.max(1) };
        if last.times > MAX_REPEAT {
            return Err(syntax_error("invalid repeat count", consumed(start, self.rest)));
        }
        // Clamp at the limit to avoid overflow: larger sizes need not be exact.
        last.size = ((last.size + 2 * STATE_WEIGHT) * count.max(1) + STATE_WEIGHT).min(MAX_WEIGHT);
        last.depth += 1;
        // Two repetitions can follow each other if flags separate them.
        if std::mem::replace(&mut last.is_repetition, true) {
            self.text.insert_str(last.start, "(?:");
            self.text.push(')');
        }
        let most = most.map(|most| most.to_string()).unwrap_or_default();
        let _ = write!(self.text, "{{{least},{most}}}{}", if lazy { "?" } else { "" });
        Ok(())
    }

    /// Reads what follows the parenthesis at `start`: a group begins, or flags change.
    fn open(&mut self, start: &str) -> Result<(), String> {
        let mut flags = self.group.flags;
        let named = self.rest.strip_prefix("?P<").or_else(|| self.rest.strip_prefix("?<"));
        if let Some(named) = named.filter(|named| !named.is_empty()) {
            let (name, behind) = named.split_once('>').unwrap_or(("", ""));
            if name.is_empty() || !name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_') {
                return Err(syntax_error("invalid named capture", consumed(start, behind)));
            }
            self.rest = behind;
        } else if skip(&mut self.rest, "?") {
            let end = flags.read(&mut self.rest);
            let wrong = || syntax_error("invalid or unsupported Perl syntax", consumed(start, self.rest));
            if end.ok_or_else(wrong)? == ')' {
                self.group.flags = flags;
                return Ok(());
            }
        }
        self.group.finish();
        let before = Part { start: self.text.len(), ..Part::default() };
        self.around.push(std::mem::replace(&mut self.group, Group { flags, before, ..Group::default() }));
        self.text.push_str("(?:");
        Ok(())
    }

    fn close(&mut self) -> Result<(), String> {
        let outer = self.around.pop().ok_or_else(|| syntax_error("unexpected )", self.pattern))?;
        let inner = std::mem::replace(&mut self.group, outer).finish();
        self.group.last = Some(Part { size: inner.size + STATE_WEIGHT, depth: inner.depth + 1, ..inner });
        self.text.push(')');
        // The regex crate traverses a group once more for each enclosing group.
        self.work += self.text.len() - inner.start;
        Ok(())
    }
}

impl Flags {
    /// Reads changes such as `i-s`; returns the `:` or `)` that ends them.
    fn read(&mut self, rest: &mut &str) -> Option<char> {
        let (mut on, mut complete) = (true, true);
        loop {
            let c = next(rest)?;
            match c {
                'i' => self.fold = on,
                'm' => self.lines = on,
                's' => self.dot_all = on,
                'U' => self.lazy = on,
                '-' if on => on = false,
                ':' | ')' if complete => return Some(c),
                _ => return None,
            }
            complete = c != '-';
        }
    }
}
