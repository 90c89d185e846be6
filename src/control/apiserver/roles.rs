//! The RBAC bootstrap policy as tables. `bootstrap` writes it to the store; the Node authorizer reads its own role.

pub(crate) mod cluster_roles;
pub(crate) mod controllers;
pub(crate) mod policy;
