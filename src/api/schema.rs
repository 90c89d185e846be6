//! What an object of a kind may contain: pruning, defaulting and validating by schema.
//!
//! A built-in kind's schema is the committed table (`schema/k8s.tsv`, made by `examples/generate.rs`), a custom
//! kind's is its CRD's OpenAPI v3 schema. Keeps true: nothing is parsed or compiled per call. Rules beyond the
//! schema (what a name may be, which fields never change) are left to the API server's strategies.

use std::sync::Arc;

use serde_json::Value;

use crate::{
    Object, Result,
    meta::field::{FieldError, Path},
};

mod builtin;
mod custom;
pub mod defaults;
mod form;
pub(crate) mod format;
pub mod pattern;
mod structural;
pub mod types;
pub mod view;

pub use format::is_known as is_known_format;

use custom::Root;
use form::Zeros;
use types::Type;

/// A kind's schema.
#[derive(Clone, Debug)]
pub struct Schema(Source);

#[derive(Clone, Debug)]
enum Source {
    Builtin(&'static Type),
    Custom(Arc<Root>),
}

impl Schema {
    /// The schema of a built-in kind.
    pub fn builtin(group: &str, version: &str, kind: &str) -> Option<Arc<Self>> {
        types::table().kind(group, version, kind).map(|t| Arc::new(Self(Source::Builtin(t))))
    }

    /// The schema in a CRD's `openAPIV3Schema`.
    ///
    /// # Errors
    /// Every mistake that makes it not structural, or that cannot be compiled (patterns), below `path`.
    pub fn from_open_api(schema: &Value, path: &Path) -> std::result::Result<Self, Vec<FieldError>> {
        Root::checked(schema, path).map(|root| Self(Source::Custom(Arc::new(root))))
    }

    /// The schema of a CRD that is stored: checked when it was written, so that what cannot be used in it is left out.
    pub fn stored(schema: &Value) -> Self {
        Self(Source::Custom(Arc::new(Root::new(schema))))
    }

    /// Schema errors that [`Self::stored`] ignored.
    pub fn ignored(&self) -> &[FieldError] {
        match &self.0 {
            Source::Builtin(_) => &[],
            Source::Custom(root) => &root.ignored,
        }
    }

    /// Removes what the schema does not know and returns the first 100 paths of what was removed
    /// (`spec.containers[0].imagePullPolice`). What a built-in object is left with is in its one form, but for zeros
    /// that defaults may replace.
    pub fn prune(&self, object: &mut Value) -> Vec<String> {
        let mut removed = Vec::new();
        match &self.0 {
            Source::Builtin(t) => {
                builtin::prune(t, object, &mut removed);
                settle(t, object, Zeros::Open);
            }
            Source::Custom(root) => root.prune(object, &mut removed),
        }
        removed
    }

    /// Fills in the schema's defaults.
    pub fn default(&self, object: &mut Value) {
        match &self.0 {
            Source::Builtin(t) => {
                settle(t, object, Zeros::Open);
                builtin::default(t, object);
            }
            Source::Custom(root) => drop(root.default(object)),
        }
    }

    /// Brings an object that was stored some time ago to what a custom kind's schema says now: unknown fields go, new
    /// defaults come. Whether that changed anything.
    pub fn refresh(&self, object: &mut Value) -> bool {
        match &self.0 {
            Source::Builtin(_) => false,
            Source::Custom(root) => root.refresh(object),
        }
    }

    /// Brings an object of a built-in kind into the one form that Kubernetes' types give it, as it is stored and
    /// sent: what is empty is left out, what is always written is there. Whether that changed anything.
    pub fn settle(&self, object: &mut Object) -> bool {
        match &self.0 {
            Source::Builtin(t) => form::settle(t, &mut object.0, Zeros::Written),
            Source::Custom(_) => false,
        }
    }

    /// The mistakes in an object. For a built-in kind: values of wrong types and missing required fields
    /// outside `status`; for a custom kind all that its schema says.
    pub fn validate(&self, object: &Value, path: &Path) -> Vec<FieldError> {
        self.validate_update(object, None, path)
    }

    /// As [`Schema::validate`], for the objects of verbs: those of built-in kinds need no copy.
    pub fn validate_object(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let root = Path::root();
        if let Source::Builtin(t) = &self.0 {
            return builtin::validate(t, &new.0, &root);
        }
        let value = |object: &Object| object.clone().into_value();
        self.validate_update(&value(new), old.map(value).as_ref(), &root)
    }

    /// As [`Schema::validate`], for an object that replaces another: what a custom kind's schema says about values that
    /// are as they were is no mistake.
    pub fn validate_update(&self, new: &Value, old: Option<&Value>, path: &Path) -> Vec<FieldError> {
        match &self.0 {
            Source::Builtin(t) => {
                new.as_object().map(|object| builtin::validate(t, object, path)).unwrap_or_default()
            }
            Source::Custom(root) => root.validate(new, old, path),
        }
    }

    /// Fails as upstream's decoder does when a value has the wrong JSON type; of a custom kind, only metadata has types
    /// that are known before its schema is asked.
    ///
    /// # Errors
    /// 400: `json: cannot unmarshal string into Go struct field DeploymentSpec.spec.replicas of type int32`.
    pub fn decode(&self, object: &Value) -> Result<()> {
        match &self.0 {
            Source::Builtin(t) => builtin::decode(t, object),
            Source::Custom(root) => root.decode(object),
        }
    }

    /// For a custom kind: its OpenAPI v3 schema as the CRD has it, parsed anew for each caller.
    pub fn open_api(&self) -> Option<Value> {
        serde_json::from_str(self.source()?).ok()
    }

    /// Whether validation evaluates rules in CEL, which may take seconds.
    pub fn has_rules(&self) -> bool {
        matches!(&self.0, Source::Custom(root) if root.has_rules())
    }

    /// For a custom kind: the JSON of its OpenAPI v3 schema.
    pub fn source(&self) -> Option<&str> {
        match &self.0 {
            Source::Builtin(_) => None,
            Source::Custom(root) => Some(root.source()),
        }
    }

    /// The definition of a built-in kind: field types, list keys, patch strategies, texts.
    pub fn definition(&self) -> Option<&'static Type> {
        match &self.0 {
            Source::Builtin(t) => Some(t),
            Source::Custom(_) => None,
        }
    }
}

fn settle(t: &Type, object: &mut Value, zeros: Zeros) -> bool {
    object.as_object_mut().is_some_and(|map| form::settle(t, map, zeros))
}
