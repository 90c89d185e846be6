//! Declarative strategies: defaults, rules, status subresource, generation and name format. `kinds` has one
//! row per kind.

use super::{
    interface::{Requester, Strategy},
    rules::{self, Check},
};
use api::{
    Object,
    meta::{field::FieldError, name},
    schema::defaults::{Row, fill},
};

/// A declarative strategy.
pub(super) struct Simple {
    /// Defaults for absent fields.
    pub(super) defaults: &'static [Row],
    /// Defaults that depend on other fields, filled in after the others. Idempotent.
    pub(super) complete: fn(&mut Object),
    /// Validation rules, including immutable fields.
    pub(super) rules: &'static [Check],
    /// Additional validation rules for a status update.
    pub(super) status_rules: &'static [Check],
    /// Fields that an update silently leaves unchanged.
    pub(super) kept: &'static [&'static str],
    /// Normalizes the client's object before validation. Gets the old object on update.
    pub(super) prepare: fn(&mut Object, Option<&Object>),
    /// Records in a new object who creates it.
    pub(super) set_requester: fn(&mut Object, &Requester<'_>),
    /// See [`Strategy::copy_subresource`].
    pub(super) copy_subresource: fn(&str, &Object, &mut Object) -> bool,
    /// Completes a status update from the old object.
    pub(super) prepare_status: fn(&mut Object, &Object),
    /// Warnings for a valid object. Gets the old object on update.
    pub(super) warn: fn(&Object, Option<&Object>) -> Vec<String>,
    /// Whether `status` belongs to the status subresource.
    pub(super) status: bool,
    /// Whether `metadata.generation` counts changes.
    pub(super) generation: bool,
    /// Validates a name and returns the error messages.
    pub(super) name: fn(&str) -> Vec<String>,
}

impl Strategy for Simple {
    fn rows(&self) -> &'static [Row] {
        self.defaults
    }

    fn counts_generation(&self) -> bool {
        self.generation
    }

    fn has_status(&self) -> bool {
        self.status
    }

    fn default(&self, object: &mut Object) {
        fill(object, "", self.rows());
        (self.complete)(object);
    }

    fn prepare_create(&self, object: &mut Object) {
        (self.prepare)(object, None);
    }

    fn set_requester(&self, object: &mut Object, requester: &Requester<'_>) {
        (self.set_requester)(object, requester);
    }

    fn copy_subresource(&self, subresource: &str, from: &Object, to: &mut Object) -> bool {
        (self.copy_subresource)(subresource, from, to)
    }

    fn prepare_update(&self, new: &mut Object, old: &Object) {
        self.kept.iter().for_each(|field| super::values::keep(new, old, field));
        (self.prepare)(new, Some(old));
    }

    fn prepare_status(&self, new: &mut Object, old: &Object) {
        (self.prepare_status)(new, old);
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        rules::validate(self.rules, new, old)
    }

    fn validate_subresource(&self, _: &str, new: &Object, old: &Object) -> Vec<FieldError> {
        let mut errors = self.validate(new, Some(old));
        errors.extend(rules::validate(self.status_rules, new, Some(old)));
        errors
    }

    fn warnings(&self, new: &Object) -> Vec<String> {
        (self.warn)(new, None)
    }

    fn update_warnings(&self, new: &Object, old: &Object) -> Vec<String> {
        (self.warn)(new, Some(old))
    }

    fn check_name(&self, name: &str) -> Vec<String> {
        (self.name)(name)
    }
}

/// The strategy of most kinds: no status, no generation, and a DNS subdomain as the name.
pub(super) const PLAIN: Simple = Simple {
    defaults: &[],
    complete: |_| {},
    rules: &[],
    status_rules: &[],
    kept: &[],
    prepare: |_, _| {},
    set_requester: |_, _| {},
    copy_subresource: |_, _, _| false,
    prepare_status: |_, _| {},
    warn: |_, _| Vec::new(),
    status: false,
    generation: false,
    name: name::dns1123_subdomain,
};
/// A kind with a generation and a status subresource.
pub(super) const SPEC_STATUS: Simple = Simple { status: true, generation: true, ..PLAIN };
/// A custom resource without the status subresource.
pub(super) const CUSTOM: Simple = Simple { generation: true, ..PLAIN };
pub(super) const CUSTOM_WITH_STATUS: Simple = SPEC_STATUS;

/// API group, kind and strategy.
pub(super) type Kind = (&'static str, &'static str, Simple);
