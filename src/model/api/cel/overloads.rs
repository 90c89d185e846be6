//! The functions that expressions may call, read from `functions.txt`.

use std::{collections::HashMap, sync::LazyLock};

use super::types::Type;

/// One overload of a function: `(string).indexOf(string, int) int`.
#[derive(Debug)]
pub(super) struct Function {
    /// Whether it is a member function, whose first argument is the receiver.
    pub(super) member: bool,
    pub(super) takes: Vec<Type>,
    pub(super) result_type: Type,
    /// The number of type parameters.
    pub(super) any: usize,
}

static FUNCTIONS: LazyLock<HashMap<&str, Vec<Function>>> = LazyLock::new(|| {
    let mut functions: HashMap<&str, Vec<Function>> = HashMap::new();
    let lines =
        include_str!("functions.txt").lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    for (name, function) in lines.filter_map(parse) {
        functions.entry(name).or_default().push(function);
    }
    functions
});

/// The overloads of a function.
pub(super) fn function(name: &str) -> Option<(&'static str, &'static [Function])> {
    FUNCTIONS.get_key_value(name).map(|(name, forms)| (*name, forms.as_slice()))
}

fn parse(line: &'static str) -> Option<(&'static str, Function)> {
    let mut takes = Vec::new();
    let mut rest = line;
    let target = rest.strip_prefix('(').and_then(Type::parse);
    let member = target.is_some();
    if let Some((kind, behind)) = target {
        takes.push(kind);
        rest = behind.strip_prefix(").")?;
    }
    let (name, mut rest) = rest.split_once('(')?;
    while let Some((kind, behind)) = Type::parse(rest) {
        takes.push(kind);
        rest = behind.strip_prefix(", ").unwrap_or(behind);
    }
    let (result_type, "") = Type::parse(rest.strip_prefix(") ")?)? else { return None };
    let any =
        ["A", "B"].iter().filter(|letter| line.split(|c: char| !c.is_alphanumeric()).any(|w| w == **letter));
    let any = any.count();
    Some((name, Function { member, takes, result_type, any }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_function_declaration_parses() {
        let lines = include_str!("functions.txt").lines().filter(|l| !l.is_empty() && !l.starts_with('#'));
        for line in lines {
            assert!(parse(line).is_some(), "{line}");
        }
        let (_, forms) = function("indexOf").unwrap();
        assert_eq!(forms.len(), 3);
    }
}
