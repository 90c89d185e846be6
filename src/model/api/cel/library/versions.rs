//! Semantic versions: `semver('1.2.3').isLessThan(semver('1.10.0'))`.

use cel::{
    Env,
    common::types::{CelBool, CelInt, CelString},
};
use semver::Version;

use super::{
    opaque::{Opaque, named},
    result::{Declared, Result, failed},
};
use crate::cel::values::Boxed;

/// A version that is compared without its build metadata.
#[derive(Clone, Debug)]
struct Precedence(Version);

impl PartialEq for Precedence {
    fn eq(&self, other: &Self) -> bool {
        self.0.cmp_precedence(&other.0).is_eq()
    }
}

named!(Precedence, "kubernetes.Semver");

type Semver = Opaque<Precedence>;

pub(super) fn declare(environment: &mut Env) -> Declared {
    cel::add_overload!(environment, fn semver: (CelString) -> Result<Semver>)?;
    cel::add_overload!(environment, fn semver_of: (CelString, CelBool) -> Result<Semver>, name = "semver")?;
    cel::add_overload!(environment, fn is_semver: (CelString) -> CelBool)?;
    cel::add_overload!(environment, fn is_semver_of: (CelString, CelBool) -> CelBool, name = "isSemver")?;
    cel::add_member_overload!(environment, fn major: (Semver) -> CelInt)?;
    cel::add_member_overload!(environment, fn minor: (Semver) -> CelInt)?;
    cel::add_member_overload!(environment, fn patch: (Semver) -> CelInt)?;
    cel::add_member_overload!(environment, fn is_greater_than: (Semver, Semver) -> CelBool)?;
    cel::add_member_overload!(environment, fn is_less_than: (Semver, Semver) -> CelBool)?;
    cel::add_member_overload!(environment, fn compare_to: (Semver, Semver) -> CelInt)
}

/// Normalizes a version: `v1.02` becomes `1.2.0`.
fn normalized(text: &str) -> String {
    let text = text.strip_prefix('v').unwrap_or(text);
    let end = text.find(['-', '+']).unwrap_or(text.len());
    let (numbers, rest) = text.split_at(end);
    let mut numbers: Vec<&str> = numbers.split('.').collect();
    numbers.resize(numbers.len().max(3), "0");
    let short = |number: &&str| match number.trim_start_matches('0') {
        "" if !number.is_empty() => "0".to_owned(),
        short => short.to_owned(),
    };
    numbers.iter().map(short).collect::<Vec<_>>().join(".") + rest
}

/// A version as a value; `None` if it is invalid.
pub(crate) fn value(text: &str) -> Option<Boxed<'static>> {
    Some(Box::new(semver(&text.into()).ok()?))
}

fn semver(text: &CelString<'_>) -> Result<Semver> {
    if text.inner().split('.').count() < 3 {
        return Err(failed("semver", "No Major.Minor.Patch elements found"));
    }
    let version = Version::parse(text.inner()).map_err(|why| failed("semver", why))?;
    Ok(Opaque(Precedence(version)))
}

fn semver_of(text: &CelString<'_>, normalize: &CelBool) -> Result<Semver> {
    if *normalize.inner() { semver(&normalized(text.inner()).into()) } else { semver(text) }
}

fn is_semver(text: &CelString<'_>) -> CelBool {
    semver(text).is_ok().into()
}

fn is_semver_of(text: &CelString<'_>, normalize: &CelBool) -> CelBool {
    semver_of(text, normalize).is_ok().into()
}

fn number(part: u64) -> CelInt {
    i64::try_from(part).unwrap_or(i64::MAX).into()
}

fn major(version: &Semver) -> CelInt {
    number(version.0.0.major)
}

fn minor(version: &Semver) -> CelInt {
    number(version.0.0.minor)
}

fn patch(version: &Semver) -> CelInt {
    number(version.0.0.patch)
}

fn is_greater_than(version: &Semver, other: &Semver) -> CelBool {
    version.0.0.cmp_precedence(&other.0.0).is_gt().into()
}

fn is_less_than(version: &Semver, other: &Semver) -> CelBool {
    version.0.0.cmp_precedence(&other.0.0).is_lt().into()
}

fn compare_to(version: &Semver, other: &Semver) -> CelInt {
    (version.0.0.cmp_precedence(&other.0.0) as i64).into()
}
