//! What all kinds have in common: objects, names, times, quantities, conditions, selectors and errors.

pub mod condition;
pub mod field;
pub mod name;
pub mod object;
pub mod quantity;
pub mod selectable_fields;
pub mod selector;
pub mod status;
pub mod time;
