//! The `authorizer` library, for authorization checks in expressions. The caller supplies the authorizer.
//!
//! As in Kubernetes, a check costs so much that one evaluation can make at most two.

use std::{fmt::Debug, sync::Arc};

use cel::{
    DeclarationError, Env, ExecutionError,
    common::types::{CelBool, CelString},
};
use meta::name;

use super::opaque::{Opaque, OpaqueType, named};
use crate::cel::budget;

/// Cost of a check.
const CHECK_COST: u64 = 350_000;

/// The variable for checks as the requesting user.
pub const AUTHORIZER: &str = "authorizer";
/// The variable for checks on the requested resource.
pub const REQUEST_RESOURCE: &str = "authorizer.requestResource";

/// The type name of an authorizer variable.
pub fn kind(variable: &str) -> Option<&'static str> {
    match variable {
        AUTHORIZER => Some(Authorizer::named().name()),
        REQUEST_RESOURCE => Some(ResourceCheck::named().name()),
        _ => None,
    }
}

/// Authorizes checks on behalf of the requesting user.
pub trait Authority: Debug + Send + Sync {
    /// Authorizes a check. May block.
    fn decide(&self, check: &Check) -> Decision;
}

/// The attributes that a check asks about.
#[derive(Clone, Debug, Default, PartialEq)]
#[allow(missing_docs)] // The names are those of a SubjectAccessReview.
pub struct Check {
    /// Namespace and name of a service account to check instead of the user.
    pub account: Option<(String, String)>,
    /// The path of a non-resource request.
    pub path: Option<String>,
    pub verb: String,
    pub group: String,
    pub resource: String,
    pub subresource: String,
    pub namespace: String,
    pub name: String,
    pub field_selector: String,
    pub label_selector: String,
}

/// The answer to a check.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Decision {
    /// Whether it is allowed.
    pub allowed: bool,
    /// Why; may be empty.
    pub reason: String,
    /// Why an authorizer could not decide; empty if all could.
    pub error: String,
}

/// A check that an expression is still building.
#[derive(Clone, Debug)]
struct CheckBuilder {
    authority: Arc<dyn Authority>,
    check: Check,
}

impl PartialEq for CheckBuilder {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.authority, &other.authority) && self.check == other.check
    }
}

impl CheckBuilder {
    fn with(&self, describe: impl FnOnce(&mut Check)) -> Self {
        let mut draft = self.clone();
        describe(&mut draft.check);
        draft
    }

    fn decide(&self, verb: &CelString<'_>) -> Result<Opaque<Decision>, ExecutionError> {
        budget::charge(CHECK_COST)?;
        let draft = self.with(|check| check.verb = verb.inner().to_owned());
        Ok(Opaque(draft.authority.decide(&draft.check)))
    }
}

#[derive(Clone, Debug, PartialEq)]
struct Authorizer(CheckBuilder);
#[derive(Clone, Debug, PartialEq)]
struct PathCheck(CheckBuilder);
#[derive(Clone, Debug, PartialEq)]
struct GroupCheck(CheckBuilder);
#[derive(Clone, Debug, PartialEq)]
struct ResourceCheck(CheckBuilder);

named!(Authorizer, "kubernetes.authorization.Authorizer");
named!(PathCheck, "kubernetes.authorization.PathCheck");
named!(GroupCheck, "kubernetes.authorization.GroupCheck");
named!(ResourceCheck, "kubernetes.authorization.ResourceCheck");
named!(Decision, "kubernetes.authorization.Decision");

/// Creates the values of the variables [`AUTHORIZER`] and [`REQUEST_RESOURCE`]. `request` describes the
/// requested resource.
#[must_use]
pub fn variables(authority: &Arc<dyn Authority>, request: Check) -> [Box<dyn cel::common::value::Val>; 2] {
    let draft = |check| CheckBuilder { authority: authority.clone(), check };
    [Box::new(Opaque(Authorizer(draft(Check::default())))), Box::new(Opaque(ResourceCheck(draft(request))))]
}

pub(super) fn declare(environment: &mut Env) -> Result<(), DeclarationError> {
    cel::add_member_overload!(environment, fn path: (Opaque<Authorizer>, CelString) -> Result<Opaque<PathCheck>>)?;
    cel::add_member_overload!(environment, fn check_path: (Opaque<PathCheck>, CelString) -> Result<Opaque<Decision>>, name = "check")?;
    cel::add_member_overload!(environment, fn service_account: (Opaque<Authorizer>, CelString, CelString) -> Result<Opaque<Authorizer>>)?;
    cel::add_member_overload!(environment, fn group: (Opaque<Authorizer>, CelString) -> Opaque<GroupCheck>)?;
    cel::add_member_overload!(environment, fn resource: (Opaque<GroupCheck>, CelString) -> Result<Opaque<ResourceCheck>>)?;
    cel::add_member_overload!(environment, fn subresource: (Opaque<ResourceCheck>, CelString) -> Opaque<ResourceCheck>)?;
    cel::add_member_overload!(environment, fn namespace: (Opaque<ResourceCheck>, CelString) -> Opaque<ResourceCheck>)?;
    cel::add_member_overload!(environment, fn name: (Opaque<ResourceCheck>, CelString) -> Opaque<ResourceCheck>)?;
    cel::add_member_overload!(environment, fn field_selector: (Opaque<ResourceCheck>, CelString) -> Opaque<ResourceCheck>)?;
    cel::add_member_overload!(environment, fn label_selector: (Opaque<ResourceCheck>, CelString) -> Opaque<ResourceCheck>)?;
    cel::add_member_overload!(environment, fn check: (Opaque<ResourceCheck>, CelString) -> Result<Opaque<Decision>>)?;
    cel::add_member_overload!(environment, fn allowed: (Opaque<Decision>) -> CelBool)?;
    cel::add_member_overload!(environment, fn reason: (Opaque<Decision>) -> CelString)?;
    cel::add_member_overload!(environment, fn errored: (Opaque<Decision>) -> CelBool)?;
    cel::add_member_overload!(environment, fn error: (Opaque<Decision>) -> CelString)
}

/// Returns the string, or an error if it is empty.
fn non_empty(what: &str, text: &CelString<'_>) -> Result<String, ExecutionError> {
    match text.inner() {
        "" => Err(ExecutionError::function_error(what, format!("{what} must not be empty"))),
        text => Ok(text.to_owned()),
    }
}

fn path(authorizer: &Opaque<Authorizer>, path: &CelString<'_>) -> Result<Opaque<PathCheck>, ExecutionError> {
    let path = non_empty("path", path)?;
    Ok(Opaque(PathCheck(authorizer.0.0.with(|check| check.path = Some(path)))))
}

fn service_account(
    authorizer: &Opaque<Authorizer>,
    namespace: &CelString<'_>,
    name: &CelString<'_>,
) -> Result<Opaque<Authorizer>, ExecutionError> {
    let (namespace, name) = (namespace.inner(), name.inner());
    if !name::dns1123_label(namespace).is_empty() || !name::dns1123_subdomain(name).is_empty() {
        let why = format!("{namespace:?} and {name:?} are not a valid service account namespace and name");
        return Err(ExecutionError::function_error("serviceAccount", why));
    }
    let account = (namespace.to_owned(), name.to_owned());
    Ok(Opaque(Authorizer(authorizer.0.0.with(|check| check.account = Some(account)))))
}

fn group(authorizer: &Opaque<Authorizer>, group: &CelString<'_>) -> Opaque<GroupCheck> {
    Opaque(GroupCheck(authorizer.0.0.with(|check| check.group = group.inner().to_owned())))
}

fn resource(
    group: &Opaque<GroupCheck>,
    resource: &CelString<'_>,
) -> Result<Opaque<ResourceCheck>, ExecutionError> {
    let resource = non_empty("resource", resource)?;
    Ok(Opaque(ResourceCheck(group.0.0.with(|check| check.resource = resource))))
}

fn described(
    resource: &Opaque<ResourceCheck>,
    text: &CelString<'_>,
    field: fn(&mut Check) -> &mut String,
) -> Opaque<ResourceCheck> {
    Opaque(ResourceCheck(resource.0.0.with(|check| text.inner().clone_into(field(check)))))
}

fn subresource(resource: &Opaque<ResourceCheck>, text: &CelString<'_>) -> Opaque<ResourceCheck> {
    described(resource, text, |check| &mut check.subresource)
}

fn namespace(resource: &Opaque<ResourceCheck>, text: &CelString<'_>) -> Opaque<ResourceCheck> {
    described(resource, text, |check| &mut check.namespace)
}

fn name(resource: &Opaque<ResourceCheck>, text: &CelString<'_>) -> Opaque<ResourceCheck> {
    described(resource, text, |check| &mut check.name)
}

fn field_selector(resource: &Opaque<ResourceCheck>, text: &CelString<'_>) -> Opaque<ResourceCheck> {
    described(resource, text, |check| &mut check.field_selector)
}

fn label_selector(resource: &Opaque<ResourceCheck>, text: &CelString<'_>) -> Opaque<ResourceCheck> {
    described(resource, text, |check| &mut check.label_selector)
}

fn check_path(path: &Opaque<PathCheck>, verb: &CelString<'_>) -> Result<Opaque<Decision>, ExecutionError> {
    path.0.0.decide(verb)
}

fn check(resource: &Opaque<ResourceCheck>, verb: &CelString<'_>) -> Result<Opaque<Decision>, ExecutionError> {
    resource.0.0.decide(verb)
}

fn allowed(decision: &Opaque<Decision>) -> CelBool {
    decision.0.allowed.into()
}

fn reason(decision: &Opaque<Decision>) -> CelString<'static> {
    decision.0.reason.clone().into()
}

fn errored(decision: &Opaque<Decision>) -> CelBool {
    (!decision.0.error.is_empty()).into()
}

fn error(decision: &Opaque<Decision>) -> CelString<'static> {
    decision.0.error.clone().into()
}
