//! The server's own writes: defaults and validation apply, authorization and admission do not.

use super::{create, delete, update};
use crate::server::{Preconditions, Server};
use api::{Object, catalog::Resource};

/// Writes objects as the server itself.
pub(crate) trait OwnWrites {
    /// Creates an object as the server itself.
    async fn create(&self, r: &Resource, object: Object) -> api::Result<Object>;

    /// Reads, modifies and writes an object as the server itself, retrying on conflict. An unchanged object
    /// is not written.
    async fn update_with(
        &self,
        r: &Resource,
        namespace: &str,
        name: &str,
        f: impl Fn(Object) -> api::Result<Object> + Send + Sync,
    ) -> api::Result<Object>;

    /// Deletes an object as the server itself, without a grace period. Finalizers still apply.
    async fn delete(
        &self,
        r: &Resource,
        namespace: &str,
        name: &str,
        preconditions: Preconditions,
    ) -> api::Result<()>;
}

impl OwnWrites for Server {
    async fn create(&self, r: &Resource, object: Object) -> api::Result<Object> {
        create::as_server(self, r, object).await
    }

    async fn update_with(
        &self,
        r: &Resource,
        namespace: &str,
        name: &str,
        f: impl Fn(Object) -> api::Result<Object> + Send + Sync,
    ) -> api::Result<Object> {
        update::as_server(self, r, namespace, name, &f).await
    }

    async fn delete(
        &self,
        r: &Resource,
        namespace: &str,
        name: &str,
        preconditions: Preconditions,
    ) -> api::Result<()> {
        delete::as_server(self, r, namespace, name, preconditions).await
    }
}
