//! The runtime cost budget of an evaluation. As in Kubernetes, one unit is one interpreter step: a variable,
//! a field access or a call. Long strings and large lists cost more.
//!
//! Loops and functions that read large values are charged before they run, and fail once the budget is
//! exhausted.

use std::cell::Cell;

use cel::{
    ExecutionError,
    common::{
        types::{CelBytes, CelInt, CelList, CelMap, CelString},
        value::{CowVal, Val},
    },
};

/// The internal function that charges the budget. Its name is not valid in user expressions.
pub(super) const COST: &str = "@cost";
/// String characters read per unit of cost.
const CHARS_PER_COST: u64 = 10;

thread_local! {
    /// The remaining budget of this thread's evaluation. The interpreter passes no context to functions.
    static REMAINING: Cell<u64> = const { Cell::new(0) };
}

/// Runs `work` with a budget. Also returns the remainder, or `None` if the budget was exceeded.
pub(super) fn with_budget<T>(budget: u64, work: impl FnOnce() -> T) -> (T, Option<u64>) {
    // Add one to distinguish an exceeded budget from an exactly used one.
    let before = REMAINING.replace(budget.saturating_add(1));
    let result = work();
    (result, REMAINING.replace(before).checked_sub(1))
}

/// `@cost(value, price)` charges `price` and the cost of reading `value`, and returns `value`.
pub(super) fn charge_value<'b, 'v>(
    mut arguments: Vec<CowVal<'b, 'v>>,
) -> Result<CowVal<'b, 'v>, ExecutionError> {
    let price = arguments.pop();
    let price =
        price.as_deref().and_then(|price| price.downcast_ref::<CelInt>()).map_or(1, |price| *price.inner());
    let value = arguments.pop().ok_or(ExecutionError::MissingArgumentOrTarget)?;
    let mut left = REMAINING.get().saturating_sub(price.unsigned_abs());
    charge_read(value.as_ref(), &mut left);
    REMAINING.set(left);
    charge(0).map(|()| value)
}

/// Charges `price`, and fails if the budget is exhausted.
pub(super) fn charge(price: u64) -> Result<(), ExecutionError> {
    REMAINING.set(REMAINING.get().saturating_sub(price));
    match REMAINING.get() {
        0 => Err(ExecutionError::function_error(COST, "operation cancelled: actual cost limit exceeded")),
        _ => Ok(()),
    }
}

/// Subtracts the cost of reading `value` from `left`.
fn charge_read(value: &dyn Val, left: &mut u64) {
    let mut subtract = |size: usize, per: u64| *left = left.saturating_sub(size as u64 / per);
    if let Some(text) = value.downcast_ref::<CelString>() {
        subtract(text.inner().len(), CHARS_PER_COST);
    } else if let Some(bytes) = value.downcast_ref::<CelBytes>() {
        subtract(bytes.inner().len(), CHARS_PER_COST);
    } else if let Some(list) = value.downcast_ref::<CelList>() {
        subtract(list.inner().len(), 1);
        charge_items(list.inner().iter(), left);
    } else if let Some(map) = value.downcast_ref::<CelMap>() {
        subtract(map.inner().len(), 1);
        charge_items(map.inner().values(), left);
    }
}

fn charge_items<'a, 'v: 'a>(items: impl Iterator<Item = &'a Box<dyn Val + 'v>>, left: &mut u64) {
    for item in items {
        if *left == 0 {
            return;
        }
        charge_read(item.as_ref(), left);
    }
}
