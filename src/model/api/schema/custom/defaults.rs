//! Validates the defaults in a schema against that schema.

use meta::field::{FieldError, Path};
use serde_json::Value;

use super::{
    check, embedded,
    node::{Node, VALIDATIONS},
    validations::RuleError,
};
use crate::lazy_path::LazyPath;

type Errors = Vec<FieldError>;

/// The position of a schema node.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Level {
    Root,
    /// Within the `apiVersion`, `kind` or `metadata` of a resource.
    Metadata,
    Field,
}

impl Node {
    /// Validates defaults as written, without applying nested defaults. Defaults of `additionalProperties`
    /// are not checked, because Kubernetes has always accepted them. `broken` has the errors of the CEL rules
    /// that do not compile.
    pub(super) fn check_defaults(
        &self,
        level: Level,
        path: &Path,
        broken: &[RuleError],
        errors: &mut Errors,
    ) {
        if let Some(default) = &self.default {
            let at = path.child("default");
            errors.extend(self.unknown_fields(default, level, &at));
            let misfits = self.default_errors(default, level);
            if misfits.is_empty() {
                self.check_rules(default, path, broken, errors);
            }
            errors.extend(misfits.into_iter().map(|error| prefixed(&at, error)));
        }
        let resource = level == Level::Root || self.embedded;
        for (name, node) in &self.properties {
            let inside = match (resource, embedded::FIELDS.contains(&&**name)) {
                (true, true) => Level::Metadata,
                (true, false) => Level::Field,
                (false, _) => level,
            };
            node.check_defaults(inside, &path.child("properties").key(name), broken, errors);
        }
        if let Some(node) = &self.items {
            let inside = if resource { Level::Field } else { level };
            node.check_defaults(inside, &path.child("items"), broken, errors);
        }
    }

    /// Metadata may have fields that the schema does not declare.
    fn unknown_fields(&self, default: &Value, level: Level, at: &Path) -> Option<FieldError> {
        let (mut pruned, mut unknown, root) = (default.clone(), Vec::new(), LazyPath::Root(at));
        match level {
            Level::Root => self.prune_fields(&mut pruned, &root, true, &mut unknown),
            Level::Field => self.prune(&mut pruned, &root, &mut unknown),
            Level::Metadata => {}
        }
        (!unknown.is_empty())
            .then(|| FieldError::invalid(at, default.clone(), "must not have unknown fields"))
    }

    fn default_errors(&self, default: &Value, level: Level) -> Errors {
        let (root, mut errors) = (Path::root(), Vec::new());
        if let (Level::Root, Some(map)) = (level, default.as_object()) {
            embedded::check(map, &LazyPath::Root(&root), &mut errors);
        }
        if errors.is_empty() {
            check::value(self, default, None, &LazyPath::Root(&root), &mut errors);
        }
        errors
    }

    /// Evaluates the CEL rules for a default, as for a new object.
    fn check_rules(&self, default: &Value, path: &Path, broken: &[RuleError], errors: &mut Errors) {
        let own = path.child(VALIDATIONS);
        let failures = broken.iter().filter(|rule| rule.error.field.starts_with(own.as_str()));
        errors.extend(failures.filter(|rule| rule.error.field.ends_with(".rule")).map(|rule| {
            let why = format!("rule compile error: {}", rule.cause);
            FieldError::invalid(&path.child("default"), self.kind, why)
        }));
        self.evaluate_rules(default, None, false, &LazyPath::Field(&LazyPath::Root(path), "default"), errors);
    }
}

/// Prefixes an error's field with the path `at`.
fn prefixed(at: &Path, error: FieldError) -> FieldError {
    let field = match error.field.as_str() {
        "<nil>" => at.to_string(),
        field => at.child(field).to_string(),
    };
    FieldError { field, ..error }
}
