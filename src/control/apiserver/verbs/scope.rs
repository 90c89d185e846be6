//! The steps of a write that use its [`Scope`]: admission, validation and the transaction.

use super::target::Target;
use crate::{
    admission::{self, Operation, Review, scope::Scope},
    blocking,
    store::Extra,
};
use api::{Object, meta::status::Status};

impl Scope<'_> {
    /// The write target for the object with this name.
    pub(crate) fn target<'s>(&'s self, name: &'s str) -> Target<'s> {
        Target { scope: self, name }
    }

    /// Whether this is a write to a status that can be decoded and defaulted without the spec.
    pub(super) fn is_status_alone(&self) -> bool {
        self.subresource == "status" && strategy::has_independent_status(self.resource)
    }

    /// Mutating admission.
    pub(crate) async fn admit_mutating(
        &self,
        operation: Operation,
        name: &str,
        object: Option<&mut Object>,
        old: Option<&Object>,
    ) -> api::Result<()> {
        let Some(user) = self.user else { return Ok(()) };
        admission::admit(&mut Review { scope: self, user, operation, name, object, old }).await
    }

    /// Validating admission.
    pub(crate) async fn admit_validating(
        &self,
        operation: Operation,
        name: &str,
        object: Option<&mut Object>,
        old: Option<&Object>,
    ) -> api::Result<()> {
        let Some(user) = self.user else { return Ok(()) };
        admission::validate(&mut Review { scope: self, user, operation, name, object, old }).await
    }

    /// Moves the conditions of validating admission into a transaction. If that fails, admission must run again.
    pub(super) fn add_conditions(&self, extra: &mut Extra) {
        if let Some(record) = self.record {
            let Extra { compare, then } = std::mem::take(&mut *record.conditions.lock());
            extra.compare.extend(compare);
            extra.then.extend(then);
        }
    }

    /// Validates an object with its schema and its strategy.
    pub(crate) fn validate(&self, new: &Object, old: Option<&Object>) -> api::Result<()> {
        let validate = || strategy::validation_errors(self.resource, self.subresource, new, old);
        let mut errors = blocking::run(strategy::validation_is_slow(self.resource), validate);
        strategy::validate_requested_version(self.requested, new, old, &mut errors);
        if errors.is_empty() {
            Ok(())
        } else {
            Err(Status::invalid(&self.resource.group_kind(), new.name(), errors))
        }
    }
}
