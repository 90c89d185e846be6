//! StorageVersionMigrations: the resource, and conditions that end in success or failure.

use crate::{
    rules::{self, Check, IMMUTABLE, Rule},
    simple::{Kind, PLAIN, Simple},
};
use api::{
    Object,
    meta::{
        condition::holds,
        field::{FieldError, Path},
        name,
    },
};

pub(super) const KINDS: &[Kind] = &[(
    "storagemigration.k8s.io",
    "StorageVersionMigration",
    Simple { status: true, rules: MIGRATION, status_rules: STATUS, ..PLAIN },
)];

const MIGRATION: &[Check] = &[
    ("spec.resource.resource", Rule::Required("")),
    ("spec.resource.resource", Rule::Like(name::dns1035_label)),
    ("spec.resource.group", Rule::OrEmpty(&Rule::Like(name::dns1123_subdomain))),
    ("spec", IMMUTABLE),
];

const STATUS: &[Check] = &[("status", Rule::Code(rules::conditions)), ("", Rule::Change(one_lasting_result))];

fn one_lasting_result(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    let mut refuse = |why: String| errors.push(FieldError::forbidden(&Path::new("status.conditions"), why));
    if ["Running", "Succeeded", "Failed"].iter().filter(|kind| holds(new, kind)).count() > 1 {
        refuse("only one of Running, Succeeded and Failed can be true".into());
    }
    for kind in ["Succeeded", "Failed"].into_iter().filter(|kind| holds(old, kind) && !holds(new, kind)) {
        refuse(format!("{kind} cannot be unset once it is true"));
    }
}
