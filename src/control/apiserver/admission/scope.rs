//! The parameters of a write, by a client or by the server itself. Admission and the transaction borrow the same ones.

use super::webhook::Record;
use crate::{
    protocol::{request::Query, warnings::Warnings},
    server::Server,
    store::fence::Fence,
    user::UserInfo,
};
use api::{Object, catalog::Resource};
use serde_json::{Map, Value};

/// The client's options, from which webhooks and policies get `request.options`.
#[derive(Clone, Copy, Default)]
pub(crate) struct ClientOptions<'a> {
    /// The query, which has the options of a create or an update.
    pub(crate) query: Option<&'a Query>,
    /// The fields of the DeleteOptions of a deletion.
    pub(crate) deletion: Option<&'a Map<String, Value>>,
    /// Whether the object is deleted as part of a collection.
    pub(crate) is_collection: bool,
}

/// The parameters of a write.
#[derive(Clone, Copy)]
pub(crate) struct Scope<'a> {
    /// The server.
    pub(crate) server: &'a Server,
    /// The user; `None` for the server's own writes, which skip admission.
    pub(crate) user: Option<&'a UserInfo>,
    /// The resource in its storage version.
    pub(crate) resource: &'a Resource,
    /// The resource in the requested version.
    pub(crate) requested: &'a Resource,
    /// The subresource, such as `status`, or empty.
    pub(crate) subresource: &'a str,
    /// Field manager of the request; `None` when managedFields stay as they are.
    pub(crate) manager: Option<&'a str>,
    /// Namespace, empty for cluster-scoped resources.
    pub(crate) namespace: &'a str,
    /// The leader epoch that the writer claims.
    pub(crate) fence: Option<&'a Fence>,
    /// Whether to run every step except the write to the store.
    pub(crate) dry_run: bool,
    /// The client's options.
    pub(crate) options: ClientOptions<'a>,
    /// Collects the warnings for the response.
    pub(crate) warnings: Option<&'a Warnings>,
    /// Earlier webhook responses for this request.
    pub(crate) record: Option<&'a Record>,
}

impl<'a> Scope<'a> {
    /// The scope of the server's own writes.
    pub(crate) fn server(server: &'a Server, resource: &'a Resource, namespace: &'a str) -> Self {
        Scope {
            server,
            user: None,
            resource,
            requested: resource,
            subresource: "",
            manager: None,
            namespace,
            fence: None,
            dry_run: false,
            options: ClientOptions::default(),
            warnings: None,
            record: None,
        }
    }

    /// Applies the defaults of the schema, then those of the strategy.
    pub(crate) fn default(&self, object: &mut Object) {
        self.fill_defaults(object);
        self.canonicalize(object);
    }

    /// Like [`Scope::default`], for the object that field management and mutating admission see.
    pub(crate) fn default_decoded(&self, object: &mut Object) {
        self.fill_defaults(object);
        self.resource.schema.iter().for_each(|schema| schema.canonicalize_decoded(object));
    }

    fn fill_defaults(&self, object: &mut Object) {
        if let Some(schema) = &self.resource.schema {
            let mut value = std::mem::take(object).into_value();
            schema.default(&mut value);
            *object = Object::try_from(value).unwrap_or_default();
        }
        strategy::of(self.resource).default(object);
    }

    /// Normalizes an object of a built-in kind to the canonical form in which it is compared, validated and
    /// stored.
    pub(crate) fn canonicalize(&self, object: &mut Object) {
        if let Some(schema) = &self.resource.schema {
            schema.canonicalize(object);
        }
    }
}
