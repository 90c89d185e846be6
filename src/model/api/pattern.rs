//! Regular expressions of schemas and CEL, with Go's syntax and error messages.
//!
//! Every user-supplied pattern is compiled here, and only after its weight has been charged to a limit. The
//! weight is an upper estimate of the compiled size in bytes, plus an equivalent for compile-time work. It
//! depends only on the pattern's text, so all API servers accept the same patterns.

mod class;
mod scan;
mod syntax;

use std::{
    cell::RefCell,
    collections::HashMap,
    sync::{Arc, LazyLock},
};

use parking_lot::Mutex;
use regex::{Regex, RegexBuilder};

use crate::stack;
use syntax::Translated;

/// The limit on the total weight of one object's distinct patterns.
const MAX_OBJECT_WEIGHT: usize = 128 << 20;
/// Unused patterns are evicted from the cache each time this much weight has been compiled.
const EVICTION_WEIGHT: usize = 32 << 20;
/// The size limit of the lazy DFA cache, in bytes per thread.
const MAX_DFA_BYTES: usize = 256 << 10;
/// Patterns up to this depth are compiled on the caller's stack.
const MAX_INLINE_DEPTH: usize = 12;

/// A compiled pattern and its source. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Pattern(Arc<Compiled>);

#[derive(Debug)]
struct Compiled {
    text: Arc<str>,
    regex: Regex,
    weight: usize,
}

/// Patterns by their text, and a sum of weights.
#[derive(Default)]
struct Patterns {
    by_text: HashMap<Arc<str>, Pattern>,
    weight: usize,
}

/// The process-wide pattern cache. Its weight counts the patterns compiled since the last eviction.
static CACHE: LazyLock<Mutex<Patterns>> = LazyLock::new(Mutex::default);

thread_local! {
    /// The patterns of the object that this thread checks: see [`with_shared_limit`].
    static OBJECT_PATTERNS: RefCell<Option<Patterns>> = const { RefCell::new(None) };
}

/// Runs `check`, which validates one object. All patterns of that object, in schemas and in CEL expressions,
/// share one weight limit.
pub fn with_shared_limit<T>(check: impl FnOnce() -> T) -> T {
    /// Restores the previous state on drop, also after a panic.
    struct RestoreGuard(Option<Patterns>);
    impl Drop for RestoreGuard {
        fn drop(&mut self) {
            OBJECT_PATTERNS.set(self.0.take());
        }
    }
    let _before = RestoreGuard(OBJECT_PATTERNS.replace(Some(Patterns::default())));
    check()
}

impl Patterns {
    fn add(&mut self, pattern: &Pattern) {
        self.by_text.insert(pattern.0.text.clone(), pattern.clone());
    }

    /// Compiles one more pattern of an object.
    fn compile(&mut self, text: &str) -> Result<Pattern, String> {
        if let Some(known) = self.by_text.get(text) {
            return Ok(known.clone());
        }
        let pattern = Pattern::new_charged(text, |weight| {
            if self.weight + weight > MAX_OBJECT_WEIGHT {
                let why = format!(
                    "expression too large (all patterns of an object may take {} MiB when compiled; use fewer, or \
                     lower repeat counts)",
                    MAX_OBJECT_WEIGHT >> 20
                );
                return Err(scan::syntax_error(&why, text));
            }
            self.weight += weight;
            Ok(())
        })?;
        self.add(&pattern);
        Ok(pattern)
    }

    /// Caches a pattern. Returns the evicted ones, so that they can be freed outside the lock.
    fn cache(&mut self, pattern: &Pattern) -> Vec<Pattern> {
        self.add(pattern);
        self.weight += pattern.0.weight;
        if self.weight <= EVICTION_WEIGHT {
            return Vec::new();
        }
        self.weight = 0;
        let unused = self.by_text.extract_if(|_, pattern| Arc::strong_count(&pattern.0) == 1);
        unused.map(|(_, pattern)| pattern).collect()
    }
}

impl Pattern {
    /// Compiles a pattern from an API object.
    ///
    /// # Errors
    /// Go's message for an invalid pattern; within [`with_shared_limit`], also when the object's patterns are too
    /// large.
    pub fn new(text: &str) -> Result<Self, String> {
        OBJECT_PATTERNS.with_borrow_mut(|object| match object {
            Some(object) => object.compile(text),
            None => Self::new_charged(text, |_| Ok(())),
        })
    }

    /// Compiles a pattern if `pay` accepts its weight. A cached pattern is charged the same weight.
    pub(crate) fn new_charged(
        text: &str,
        pay: impl FnOnce(usize) -> Result<(), String>,
    ) -> Result<Self, String> {
        let known = || CACHE.lock();
        let found = known().by_text.get(text).cloned();
        if let Some(pattern) = found {
            return pay(pattern.0.weight).map(|()| pattern);
        }
        let translated = syntax::translate(text)?;
        pay(translated.weight)?;
        let regex = if translated.depth <= MAX_INLINE_DEPTH {
            build(&translated, text)
        } else {
            stack::with_large_stack(|| build(&translated, text))
        }?;
        let pattern = Self(Arc::new(Compiled { text: text.into(), regex, weight: translated.weight }));
        let _forgotten = known().cache(&pattern);
        Ok(pattern)
    }

    /// Whether a pattern is syntactically valid, without compiling it.
    pub(crate) fn is_well_formed(text: &str) -> bool {
        syntax::translate(text).is_ok()
    }

    /// The pattern's source.
    pub fn as_str(&self) -> &str {
        &self.0.text
    }

    /// Whether the pattern matches anywhere in `text`.
    pub fn is_match(&self, text: &str) -> bool {
        self.0.regex.is_match(text)
    }

    /// The matches in the text, from left to right.
    pub fn find<'a>(&'a self, text: &'a str) -> impl Iterator<Item = &'a str> {
        self.0.regex.find_iter(text).map(|found| found.as_str())
    }
}

fn build(translated: &Translated<'_>, text: &str) -> Result<Regex, String> {
    let mut builder = RegexBuilder::new(&translated.text);
    // Translation has already limited the depth. The size limit guards against an underestimated weight.
    builder.nest_limit(u32::MAX).size_limit(2 * translated.weight).dfa_size_limit(MAX_DFA_BYTES);
    builder.build().map_err(|error| match error {
        regex::Error::CompiledTooBig(_) => scan::syntax_error(scan::TOO_LARGE, text),
        // Unicode class names are the only thing that translation leaves the regex crate to check.
        _ => {
            let unknown = translated.names.iter().find(|(name, _)| !class::exists(name));
            scan::syntax_error(scan::BAD_RANGE, unknown.map_or(text, |(_, written)| written))
        }
    })
}

#[cfg(test)]
mod tests;
