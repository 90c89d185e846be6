//! Escaping of field names that are reserved or invalid as CEL identifiers.

use std::borrow::Cow;

/// Reserved words, which no identifier can be.
const RESERVED: [&str; 21] = [
    "as",
    "break",
    "const",
    "continue",
    "else",
    "false",
    "for",
    "function",
    "if",
    "import",
    "in",
    "let",
    "loop",
    "namespace",
    "null",
    "package",
    "return",
    "true",
    "var",
    "void",
    "while",
];

/// Characters and their escapes. `__` is escaped first and unescaped last, because the other escapes contain
/// it.
const ESCAPES: [(&str, &str); 4] =
    [("__", "__underscores__"), ("/", "__slash__"), ("-", "__dash__"), (".", "__dot__")];

/// The escaped identifier for a field; `None` if the field is not accessible from CEL.
pub fn escaped(name: &str) -> Option<Cow<'_, str>> {
    if RESERVED.contains(&name) {
        return Some(format!("__{name}__").into());
    }
    let mut name = Cow::Borrowed(name);
    for (part, escape) in ESCAPES {
        if name.contains(part) {
            name = name.replace(part, escape).into();
        }
    }
    let mut characters = name.chars();
    let first = characters.next().is_some_and(|c| c.is_ascii_alphabetic() || c == '_');
    (first && characters.all(|c| c.is_ascii_alphanumeric() || c == '_')).then_some(name)
}

/// The field name for an escaped identifier.
pub fn unescaped(identifier: &str) -> String {
    let inner = identifier.strip_prefix("__").and_then(|rest| rest.strip_suffix("__"));
    if let Some(word) = inner.filter(|word| RESERVED.contains(word)) {
        return word.to_owned();
    }
    ESCAPES.iter().rev().fold(identifier.to_owned(), |name, (part, escape)| name.replace(escape, part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_in_expressions() {
        for (name, expect) in [
            ("a", Some("a")),
            ("namespace", Some("__namespace__")),
            ("var", Some("__var__")),
            ("a-b.c/d", Some("a__dash__b__dot__c__slash__d")),
            ("a__b", Some("a__underscores__b")),
            ("int", Some("int")),
            ("9a", None),
            ("a b", None),
            ("é", None),
        ] {
            assert_eq!(escaped(name).as_deref(), expect, "{name}");
            if let Some(identifier) = expect {
                assert_eq!(unescaped(identifier), name);
            }
        }
    }
}
