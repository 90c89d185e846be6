//! The input of a plan, and its steps.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{
    held::{Held, Objects},
    object::{Id, is_terminating, owners, text, uid},
};

/// How many levels of owners are followed. Owner references may form a cycle.
const MAX_OWNER_DEPTH: usize = 4;

/// Everything that is known of a namespace.
#[derive(Debug, Default)]
pub struct State {
    /// The objects at the time to go back to.
    pub past: Objects,
    /// The objects that were written since, each as it last was before any deletion began.
    pub last: Objects,
    pub live: Objects,
    /// For the local volumes and snapshot contents whose kubelet has answered: whether the node has the data.
    pub directories: BTreeMap<String, bool>,
}

impl State {
    /// The live object, unless its deletion has begun or is about to.
    pub(super) fn present(&self, id: &Id) -> Option<&Held> {
        self.live.get(id).filter(|object| !self.is_doomed(object.head(), MAX_OWNER_DEPTH))
    }

    /// The newest known version of an object.
    pub(super) fn newest(&self, id: &Id) -> Option<&Held> {
        self.live.get(id).or(self.last.get(id)).or(self.past.get(id))
    }

    /// Whether an object is being deleted, or its namespace or all its owners are.
    fn is_doomed(&self, object: &Value, depth: usize) -> bool {
        let namespace = self.live.get(&Id::core("Namespace", text(object, "/metadata/namespace")));
        let is_lost = |reference: &Value| {
            let id = Id::of_owner(reference);
            match self.live.get(&id).map(Held::head) {
                Some(owner) => uid(owner) != text(reference, "/uid") || self.is_doomed(owner, depth - 1),
                // Only the kinds of past objects are listed.
                None => self.past.contains_key(&id),
            }
        };
        is_terminating(object)
            || namespace.map(Held::head).is_some_and(is_terminating)
            || depth > 0 && !owners(object).is_empty() && owners(object).iter().all(is_lost)
    }
}

/// The action for one object.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Action {
    /// The volume or snapshot content is about to be deleted, and gets the policy `Retain`.
    Protect,
    /// The object was deleted, and is recreated.
    Restore,
    /// The object was changed, and is reverted to its past content.
    Revert,
    /// The object was deleted or changed, and is left as it is.
    Skip,
}

/// One object of a plan.
#[derive(Clone, Debug)]
pub struct Step {
    pub id: Id,
    pub action: Action,
    /// The changed fields, or a note for the operator.
    pub(crate) detail: String,
    /// The object as it was.
    pub(super) past: Held,
    /// The volume to which a claim is bound again.
    pub(super) volume: Option<Value>,
    /// The UID of the live object, if the garbage collector is about to delete it.
    pub(super) doomed: Option<String>,
    /// A note for the operator once the step has succeeded.
    pub(super) remark: String,
}

impl Step {
    pub(super) fn new(past: impl Into<Held>, action: Action, detail: impl Into<String>) -> Self {
        let past = past.into();
        Self {
            id: Id::of(past.head()),
            action,
            detail: detail.into(),
            past,
            volume: None,
            doomed: None,
            remark: String::new(),
        }
    }
}

/// How the command line selects an object.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Selection {
    Excluded,
    /// Selected through its namespace or its kind.
    Included,
    Named,
}
