//! The [`Strategy`] trait, which every kind implements.

use api::{
    Object,
    meta::field::FieldError,
    schema::defaults::{self, Row},
};
use std::collections::BTreeMap;

/// The authenticated user who makes a request.
#[derive(Clone, Copy, Debug)]
pub struct Requester<'a> {
    /// The user name.
    pub name: &'a str,
    /// The user's UID; may be empty.
    pub uid: &'a str,
    /// The user's groups.
    pub groups: &'a [String],
    /// Additional attributes from the authenticator.
    pub extra: &'a BTreeMap<String, Vec<String>>,
}

/// A kind's behaviour. Every method has a default, so most kinds need none of their own.
pub trait Strategy: Sync {
    /// Defaults for absent fields; see [`defaults`] for the path syntax.
    fn rows(&self) -> &'static [Row] {
        &[]
    }

    /// Whether `metadata.generation` is incremented by changes outside metadata and status.
    fn counts_generation(&self) -> bool {
        false
    }

    /// Whether `status` is written only through the status subresource. Create then resets it, and update
    /// preserves it.
    fn has_status(&self) -> bool {
        false
    }

    /// Sets defaults, also on the result of a patch. Idempotent.
    fn default(&self, object: &mut Object) {
        defaults::fill(object, "", self.rows());
    }

    /// Resets the fields that a client may not set on create. The name and UID are already set.
    fn prepare_create(&self, _object: &mut Object) {}

    /// Records in a new object who creates it, for kinds that do.
    fn set_requester(&self, _object: &mut Object, _requester: &Requester<'_>) {}

    /// Copies the fields that an update through `subresource` may change. Returns `false` if the kind has no such
    /// subresource. `status` and `scale` work alike for all kinds, and do not come here.
    fn copy_subresource(&self, _subresource: &str, _from: &Object, _to: &mut Object) -> bool {
        false
    }

    /// Restores the fields that an update may not change.
    fn prepare_update(&self, _new: &mut Object, _old: &Object) {}

    /// Restores the fields that a status update may not change.
    fn prepare_status(&self, _new: &mut Object, _old: &Object) {}

    /// Validates the kind's own fields; `old` is set on update. The metadata are checked for all kinds.
    fn validate(&self, _new: &Object, _old: Option<&Object>) -> Vec<FieldError> {
        Vec::new()
    }

    /// Checks a write to a subresource that is a part of the object (`status`, `resize`).
    fn validate_subresource(&self, _subresource: &str, new: &Object, old: &Object) -> Vec<FieldError> {
        self.validate(new, Some(old))
    }

    /// Warnings for a valid create.
    fn warnings(&self, _new: &Object) -> Vec<String> {
        Vec::new()
    }

    /// Warnings for a valid update.
    fn update_warnings(&self, new: &Object, _old: &Object) -> Vec<String> {
        self.warnings(new)
    }

    /// Validates a name of this kind and returns the error messages.
    fn check_name(&self, name: &str) -> Vec<String> {
        api::meta::name::dns1123_subdomain(name)
    }

    /// The grace period of a deletion in seconds, or `None` if the kind has no graceful deletion. `requested`
    /// is the client's value.
    fn graceful_deletion(&self, _object: &Object, _requested: Option<i64>) -> Option<i64> {
        None
    }

    /// Whether finalizers outside the metadata hold back the deletion of the object.
    fn has_spec_finalizers(&self, _object: &Object) -> bool {
        false
    }

    /// Whether a controller must create such an object before it can scale down, also in a full store.
    fn precedes_scaling_down(&self) -> bool {
        false
    }

    /// Whether a pending deletion sets `deletionGracePeriodSeconds` and increments the generation.
    fn records_grace_period(&self) -> bool {
        true
    }

    /// Reports a pending deletion in the status. `old` is the object before this request to delete it.
    fn mark_terminating(&self, _new: &mut Object, _old: &Object) {}
}
