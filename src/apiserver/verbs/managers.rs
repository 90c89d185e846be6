//! Names of field managers.

use crate::protocol::request::Query;
use api::Object;
use http::{HeaderMap, header};

/// Length limit of a manager's name, bytes.
pub(super) const LONGEST: usize = 128;

/// Name of the manager: the parameter `fieldManager`, or the program in the user agent.
pub(super) fn name(query: &Query, headers: &HeaderMap) -> String {
    if let Some(name) = query.get("fieldManager") {
        return name.to_owned();
    }
    let agent = headers.get(header::USER_AGENT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let program = agent.split('/').next().unwrap_or_default();
    program.chars().filter(|c| !c.is_control()).take(LONGEST).collect()
}

/// Moves managedFields from one object to another.
pub(crate) fn carry(from: &mut Object, to: &mut Object) {
    match from.metadata_mut().remove("managedFields") {
        Some(list) => to.set_meta("managedFields", list),
        None => drop(to.metadata_mut().remove("managedFields")),
    }
}
