//! `matches`, `find` and `findAll`.
//!
//! Literal patterns are compiled with the expression. A pattern from a runtime value is charged once per
//! evaluation, even if it is cached, so that the cost does not depend on other requests.

use std::{
    cell::RefCell,
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use cel::{
    Env,
    common::types::{CelBool, CelInt, CelList, CelString},
    common::value::Val,
};

use super::result::{Declared, Result, failed};
use crate::{cel::budget, pattern::Pattern};

/// Compiling a pattern costs one unit per this much of its weight (roughly its compiled size in bytes).
const WEIGHT_PER_COST: usize = 32;
/// String and pattern characters per unit of search cost, as in Kubernetes.
const TEXT_CHARS_PER_COST: u64 = 10;
const PATTERN_CHARS_PER_COST: u64 = 4;

/// The literal patterns of an expression, sorted.
#[derive(Clone, Debug, Default)]
pub(crate) struct Literals(Arc<[Pattern]>);

impl Literals {
    pub(crate) fn new(texts: BTreeSet<&str>) -> std::result::Result<Self, String> {
        texts.into_iter().map(Pattern::new).collect::<std::result::Result<_, _>>().map(Self)
    }
}

/// The patterns whose compilation is not charged again in this evaluation.
#[derive(Default)]
struct Charged {
    literals: Literals,
    others: HashMap<String, Pattern>,
}

thread_local! {
    /// The patterns of this thread's evaluation. The interpreter passes no context to functions.
    static CHARGED: RefCell<Charged> = RefCell::default();
}

/// Runs `work`, which is one evaluation of an expression. `literals` are that expression's precompiled
/// patterns.
pub(crate) fn evaluation<T>(literals: &Literals, work: impl FnOnce() -> T) -> T {
    let before = CHARGED.replace(Charged { literals: literals.clone(), others: HashMap::new() });
    let result = work();
    CHARGED.set(before);
    result
}

impl Charged {
    fn pattern(&mut self, text: &str) -> std::result::Result<Pattern, String> {
        let literals = &self.literals.0;
        let literal = literals.binary_search_by(|known| known.as_str().cmp(text)).ok();
        if let Some(known) = literal.map(|at| &literals[at]).or_else(|| self.others.get(text)) {
            return Ok(known.clone());
        }
        let pay = |weight: usize| {
            budget::charge((weight / WEIGHT_PER_COST) as u64).map_err(|error| error.to_string())
        };
        let pattern = Pattern::new_charged(text, pay)?;
        self.others.insert(text.to_owned(), pattern.clone());
        Ok(pattern)
    }
}

pub(super) fn declare(environment: &mut Env) -> Declared {
    cel::add_overload!(environment, fn matches: (CelString, CelString) -> Result<CelBool>)?;
    cel::add_member_overload!(environment, fn matches: (CelString, CelString) -> Result<CelBool>)?;
    cel::add_member_overload!(environment, fn find: (CelString, CelString) -> Result<CelString>)?;
    cel::add_member_overload!(environment, fn find_all: (CelString, CelString) -> Result<CelList>)?;
    cel::add_member_overload!(environment, fn find_some: (CelString, CelString, CelInt) -> Result<CelList>,
        name = "findAll")
}

/// Charges for a search in `text`, and returns the compiled pattern.
fn search(text: &CelString<'_>, pattern: &CelString<'_>) -> Result<Pattern> {
    let size = |text: &CelString<'_>| text.inner().chars().count() as u64;
    // The first pass over the string was already charged, as for any function argument.
    let readings = size(pattern).div_ceil(PATTERN_CHARS_PER_COST).saturating_sub(1);
    budget::charge((size(text) + 1).div_ceil(TEXT_CHARS_PER_COST).saturating_mul(readings))?;
    CHARGED.with_borrow_mut(|paid| paid.pattern(pattern.inner())).map_err(|why| failed("matches", why))
}

fn matches(text: &CelString<'_>, pattern: &CelString<'_>) -> Result<CelBool> {
    Ok(search(text, pattern)?.is_match(text.inner()).into())
}

fn find(text: &CelString<'_>, pattern: &CelString<'_>) -> Result<CelString<'static>> {
    let pattern = search(text, pattern)?;
    let found = pattern.find(text.inner()).next().unwrap_or_default();
    Ok(found.to_owned().into())
}

fn find_all(text: &CelString<'_>, pattern: &CelString<'_>) -> Result<CelList<'static>> {
    find_some(text, pattern, &CelInt::from(-1))
}

/// Returns at most `most` matches, or all if `most` is negative.
fn find_some(text: &CelString<'_>, pattern: &CelString<'_>, most: &CelInt) -> Result<CelList<'static>> {
    let pattern = search(text, pattern)?;
    let most = usize::try_from(*most.inner()).unwrap_or(usize::MAX);
    let found = pattern.find(text.inner()).take(most);
    let found = found.map(|found| Box::new(CelString::from(found.to_owned())) as Box<dyn Val>);
    Ok(found.collect::<Vec<_>>().into())
}
