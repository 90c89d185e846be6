//! Whether the defaults in a schema fit it.

use serde_json::Value;

use super::{Node, Trail, check, embedded};
use crate::meta::field::{FieldError, Path};

type Errors = Vec<FieldError>;

/// Where a schema stands.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Place {
    Root,
    /// In the type or the metadata of a resource.
    Metadata,
    Field,
}

impl Node {
    /// Checks the root: the object, its type and its name have no defaults, since clients must give them.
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
            // Whether the schema is structural says the same of the metadata itself.
            if field != "metadata" {
                forbid(node, &at);
            }
            node.properties.iter().for_each(|(name, part)| forbid(part, &at.child("properties").key(name)));
        }
    }

    /// Defaults are stored as they stand: they must fit without the defaults within them. Those of additional properties
    /// are not looked at: Kubernetes has always taken them.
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
        // Metadata has more fields than a schema says.
        if place != Place::Metadata {
            self.prune(&mut pruned, &Trail::Root(&root), &mut unknown);
        }
        if !unknown.is_empty() {
            return vec![FieldError::invalid(&root, default.clone(), "must not have unknown fields")];
        }
        check::value(self, default, None, &Trail::Root(&root), &mut errors);
        if let (Place::Root, Some(map)) = (place, default.as_object()) {
            embedded::check(map, &Trail::Root(&root), &mut errors);
        }
        errors
    }
}

/// A mistake within the value at a path.
fn below(at: &Path, mistake: FieldError) -> FieldError {
    let field = match mistake.field.as_str() {
        "<nil>" => at.to_string(),
        field => at.child(field).to_string(),
    };
    FieldError { field, ..mistake }
}
