//! Named formats: `format.dns1123Label().validate('web')` returns the validation errors, if any.

use cel::{
    Env,
    common::{
        types::{CelList, CelOptional, CelString},
        value::Val,
    },
};
use meta::name;

use super::{
    opaque::{Opaque, named},
    result::Declared,
    urls::UrlParts,
};
use crate::format;

type Check = fn(&str) -> Vec<String>;

/// A format by its name.
#[derive(Clone, Copy, Debug)]
struct Format(&'static str, Check);

impl PartialEq for Format {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

named!(Format, "kubernetes.NamedFormat");

type FormatValue = Opaque<Format>;

const FORMATS: [Format; 13] = [
    Format("dns1123Label", name::dns1123_label),
    Format("dns1123Subdomain", name::dns1123_subdomain),
    Format("dns1035Label", name::dns1035_label),
    Format("qualifiedName", name::qualified_name),
    Format("dns1123LabelPrefix", |text| name::dns1123_label(&prefix(text))),
    Format("dns1123SubdomainPrefix", |text| name::dns1123_subdomain(&prefix(text))),
    Format("dns1035LabelPrefix", |text| name::dns1035_label(&prefix(text))),
    Format("labelValue", name::label_value),
    Format("uri", |text| UrlParts::parse(text).err().into_iter().collect()),
    Format("uuid", |text| check_format("uuid", text, "does not match the UUID format")),
    Format("byte", |text| check_format("byte", text, "invalid base64")),
    Format("date", |text| check_format("date", text, "invalid date")),
    Format("datetime", |text| check_format("datetime", text, "invalid datetime")),
];

/// A hyphen at the end of a prefix is valid, because a generated suffix follows it.
fn prefix(text: &str) -> String {
    match text.strip_suffix('-') {
        Some(rest) if !rest.is_empty() => format!("{rest}a"),
        _ => text.to_owned(),
    }
}

fn check_format(format: &str, text: &str, why: &str) -> Vec<String> {
    if format::is_valid(format, text) { Vec::new() } else { vec![why.to_owned()] }
}

pub(super) fn declare(environment: &mut Env) -> Declared {
    macro_rules! each {
        ($($name:literal $at:literal),*) => {
            $({
                fn format() -> FormatValue {
                    Opaque(FORMATS[$at])
                }
                cel::add_overload!(environment, fn format: () -> FormatValue, name = concat!("format.", $name))?;
            })*
        };
    }
    each!(
        "dns1123Label" 0, "dns1123Subdomain" 1, "dns1035Label" 2, "qualifiedName" 3, "dns1123LabelPrefix" 4,
        "dns1123SubdomainPrefix" 5, "dns1035LabelPrefix" 6, "labelValue" 7, "uri" 8, "uuid" 9, "byte" 10, "date" 11,
        "datetime" 12
    );
    cel::add_overload!(environment, fn named: (CelString) -> CelOptional, name = "format.named")?;
    cel::add_member_overload!(environment, fn validate: (FormatValue, CelString) -> CelOptional)
}

fn named(name: &CelString<'_>) -> CelOptional<'static> {
    let found = FORMATS.iter().find(|format| format.0 == name.inner());
    found.map_or_else(CelOptional::none, |format| CelOptional::of(Box::new(Opaque(*format))))
}

fn validate(format: &FormatValue, text: &CelString<'_>) -> CelOptional<'static> {
    let errors = (format.0.1)(text.inner());
    if errors.is_empty() {
        return CelOptional::none();
    }
    let errors = errors.into_iter().map(|text| Box::new(CelString::from(text)) as Box<dyn Val>);
    CelOptional::of(Box::new(CelList::from(errors.collect::<Vec<_>>())))
}
