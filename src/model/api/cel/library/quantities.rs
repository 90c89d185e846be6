//! Quantities: `quantity('1Gi').isGreaterThan(quantity('500Mi'))`.

use std::cmp::Ordering;

use cel::{
    Env,
    common::types::{CelBool, CelDouble, CelInt, CelString},
};
use meta::quantity::Quantity;

use super::{
    opaque::{Opaque, named},
    result::{Declared, Result, failed},
};
use crate::cel::values::Boxed;

named!(Quantity, "kubernetes.Quantity");

type Amount = Opaque<Quantity>;

pub(super) fn declare(environment: &mut Env) -> Declared {
    cel::add_overload!(environment, fn quantity: (CelString) -> Result<Amount>)?;
    cel::add_overload!(environment, fn is_quantity: (CelString) -> CelBool)?;
    cel::add_overload!(environment, fn sign: (Amount) -> CelInt)?;
    cel::add_member_overload!(environment, fn is_integer: (Amount) -> CelBool)?;
    cel::add_member_overload!(environment, fn as_integer: (Amount) -> Result<CelInt>)?;
    cel::add_member_overload!(environment, fn as_approximate_float: (Amount) -> CelDouble)?;
    cel::add_member_overload!(environment, fn is_greater_than: (Amount, Amount) -> CelBool)?;
    cel::add_member_overload!(environment, fn is_less_than: (Amount, Amount) -> CelBool)?;
    cel::add_member_overload!(environment, fn compare_to: (Amount, Amount) -> CelInt)?;
    cel::add_member_overload!(environment, fn add: (Amount, Amount) -> Amount)?;
    cel::add_member_overload!(environment, fn add_int: (Amount, CelInt) -> Amount, name = "add")?;
    cel::add_member_overload!(environment, fn sub: (Amount, Amount) -> Amount)?;
    cel::add_member_overload!(environment, fn sub_int: (Amount, CelInt) -> Amount, name = "sub")
}

/// A quantity as a value; `None` if it is invalid.
pub(crate) fn value(text: &str) -> Option<Boxed<'static>> {
    Some(Box::new(quantity(&text.into()).ok()?))
}

fn quantity(text: &CelString<'_>) -> Result<Amount> {
    text.inner().parse().map(Opaque).map_err(|why: meta::quantity::ParseError| failed("quantity", why))
}

fn is_quantity(text: &CelString<'_>) -> CelBool {
    text.inner().parse::<Quantity>().is_ok().into()
}

fn sign(amount: &Amount) -> CelInt {
    i64::from(amount.0.sign()).into()
}

/// The amount as an `i64`, if it is an integer in range.
fn integer(amount: &Amount) -> Option<i64> {
    let value = amount.0.value();
    let same = amount.0.is_whole() && Quantity::new(value).cmp(&amount.0) == Ordering::Equal;
    same.then_some(value)
}

fn is_integer(amount: &Amount) -> CelBool {
    integer(amount).is_some().into()
}

fn as_integer(amount: &Amount) -> Result<CelInt> {
    integer(amount).map(CelInt::from).ok_or_else(|| failed("asInteger", "cannot convert value to integer"))
}

fn as_approximate_float(amount: &Amount) -> CelDouble {
    amount.0.as_f64().into()
}

fn is_greater_than(amount: &Amount, other: &Amount) -> CelBool {
    (amount.0 > other.0).into()
}

fn is_less_than(amount: &Amount, other: &Amount) -> CelBool {
    (amount.0 < other.0).into()
}

fn compare_to(amount: &Amount, other: &Amount) -> CelInt {
    (amount.0.cmp(&other.0) as i64).into()
}

fn add(amount: &Amount, other: &Amount) -> Amount {
    Opaque(amount.0.add(&other.0))
}

fn add_int(amount: &Amount, other: &CelInt) -> Amount {
    Opaque(amount.0.add(&Quantity::new(*other.inner())))
}

fn sub(amount: &Amount, other: &Amount) -> Amount {
    Opaque(amount.0.sub(&other.0))
}

fn sub_int(amount: &Amount, other: &CelInt) -> Amount {
    Opaque(amount.0.sub(&Quantity::new(*other.inner())))
}
