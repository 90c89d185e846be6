//! The past of objects as text, for `trireme history`. Pure.
//!
//! Invariant: no value of a Secret is shown, also none of its annotations, in which tools keep copies of it.

pub mod diff;
pub mod names;

use std::collections::VecDeque;

use backup::spool::Spooled;
use jiff::Timestamp;
use serde_json::Value;

use crate::object::{Id, set};

/// The text in the place of a Secret's value. It is not base64, so the Secret cannot be applied by mistake.
const HIDDEN: &str = "(hidden)";
const SECRET_FIELDS: [&str; 3] = ["/data", "/stringData", "/metadata/annotations"];

/// The latest writes of one key.
#[derive(Debug, Default)]
pub struct Writes {
    /// The value before the first of them; `None` if there was none.
    pub before: Option<Spooled>,
    /// Their times and values, oldest first. A deletion has no value.
    pub latest: VecDeque<(Timestamp, Option<Spooled>)>,
    /// The number of earlier writes.
    pub omitted: usize,
}

impl Writes {
    pub fn push(&mut self, time: Timestamp, value: Option<Spooled>, limit: usize) {
        self.latest.push_back((time, value));
        if self.latest.len() > limit {
            self.before = self.latest.pop_front().and_then(|(_, value)| value);
            self.omitted += 1;
        }
    }
}

/// The object as it may be shown: without its managed fields, and without the values of a Secret.
pub fn shown(mut object: Value) -> Value {
    set(&mut object, "/metadata/managedFields", None);
    if Id::of(&object) == Id::core("Secret", &Id::of(&object).name) {
        for pointer in SECRET_FIELDS {
            let values = object.pointer_mut(pointer).and_then(Value::as_object_mut);
            values
                .into_iter()
                .flat_map(|values| values.values_mut())
                .for_each(|value| *value = HIDDEN.into());
        }
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_writes_are_kept_with_the_value_before_them() {
        let mut writes = Writes::default();
        for value in [Some("a"), Some("b"), None, Some("c")] {
            writes.push(Timestamp::UNIX_EPOCH, value.map(|text| bytes::Bytes::from(text).into()), 2);
        }
        assert_eq!((writes.omitted, writes.latest.len()), (2, 2));
        let values = writes.before.iter().chain(writes.latest.iter().flat_map(|(_, value)| value));
        assert_eq!(values.map(|value| value.read().unwrap()).collect::<Vec<_>>(), ["b", "c"]);
    }
}
