//! Validates the defaults in a schema against that schema.

use serde_json::Value;

use super::{LazyPath, Node, check, embedded};
use crate::meta::field::{FieldError, Path};

type Errors = Vec<FieldError>;

/// The position of a schema node.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Place {
    Root,
    /// Within the `apiVersion`, `kind` or `metadata` of a resource.
    Metadata,
    Field,
}

impl Node {
    /// Checks that the root is not nullable, and that `apiVersion`, `kind` and `metadata` have no defaults,
    /// because clients must set them.
    pub(super) fn check_root(&self, path: &Path, errors: &mut Errors) {
        if self.nullable {
            errors
                .push(FieldError::forbidden(&path.child("nullable"), "nullable cannot be true at the root"));
        }
        for field in embedded::FIELDS {
            let at = path.child("properties").key(field);
            let Some(node) = self.property(field) else { continue };
            let mut forbid = |node: &Node, at: &Path| {
                if node.default.is_some() {
                    let text = format!("must not be set in top-level {field}");
                    errors.push(FieldError::forbidden(&at.child("default"), text));
                }
            };
            // The structural check already covers `metadata` itself.
            if field != "metadata" {
                forbid(node, &at);
            }
            node.properties.iter().for_each(|(name, part)| forbid(part, &at.child("properties").key(name)));
        }
    }

    /// Validates defaults as written, without applying nested defaults. Defaults of `additionalProperties`
    /// are not checked, because Kubernetes has always accepted them.
    pub(super) fn check_defaults(&self, place: Place, path: &Path, errors: &mut Errors) {
        if let Some(default) = &self.default {
            let at = path.child("default");
            errors.extend(self.misfits(default, place).into_iter().map(|mistake| below(&at, mistake)));
        }
        let resource = place == Place::Root || self.embedded;
        for (name, node) in &self.properties {
            let inside = match (resource, embedded::FIELDS.contains(&&**name)) {
                (true, true) => Place::Metadata,
                (true, false) => Place::Field,
                (false, _) => place,
            };
            node.check_defaults(inside, &path.child("properties").key(name), errors);
        }
        if let Some(node) = &self.items {
            let inside = if resource { Place::Field } else { place };
            node.check_defaults(inside, &path.child("items"), errors);
        }
    }

    fn misfits(&self, default: &Value, place: Place) -> Errors {
        let (root, mut pruned, mut unknown, mut errors) =
            (Path::root(), default.clone(), Vec::new(), Vec::new());
        // Metadata may have fields that the schema does not declare.
        if place != Place::Metadata {
            self.prune(&mut pruned, &LazyPath::Root(&root), &mut unknown);
        }
        if !unknown.is_empty() {
            return vec![FieldError::invalid(&root, default.clone(), "must not have unknown fields")];
        }
        check::value(self, default, None, &LazyPath::Root(&root), &mut errors);
        if let (Place::Root, Some(map)) = (place, default.as_object()) {
            embedded::check(map, &LazyPath::Root(&root), &mut errors);
        }
        errors
    }
}

/// Prefixes an error's field with the path `at`.
fn below(at: &Path, mistake: FieldError) -> FieldError {
    let field = match mistake.field.as_str() {
        "<nil>" => at.to_string(),
        field => at.child(field).to_string(),
    };
    FieldError { field, ..mistake }
}
