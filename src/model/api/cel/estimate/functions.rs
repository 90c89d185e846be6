//! Costs of functions, and sizes of their results.

use cel::common::ast::{CallExpr, Expr, LiteralValue, operators};

use super::{CHAR_COST, Estimated, LIST_COST, Origin, Size, Type};

/// The cost per character of a regular expression, assuming about four characters per element.
const PATTERN_CHAR_COST: f64 = 0.25;
/// The cost of an authorization check.
const AUTHORIZATION_COST: u64 = 350_000;
/// Bytes of an IP address.
const IP_SIZE: Size = Size(4, 16);
/// The length of the longest regular expression of a named format.
const MAX_FORMAT_PATTERN: f64 = 128.0;

/// A call's cost excluding its arguments, and the result's size if its type does not imply one.
type Cost = (u64, Option<Size>);

/// A call whose arguments have been estimated.
pub(super) struct Call<'a> {
    /// The qualified name, such as `sets.contains`.
    pub(super) name: &'a str,
    pub(super) target: Option<(Estimated<'a>, &'a Type)>,
    pub(super) arguments: Vec<Estimated<'a>>,
    /// Types of the arguments.
    pub(super) kinds: Vec<&'a Type>,
    pub(super) source: &'a CallExpr,
}

impl Call<'_> {
    pub(super) fn cost(&self) -> Cost {
        match &self.target {
            Some((target, kind)) => self.method(target, kind),
            None => self.function(),
        }
    }

    fn size(&self, argument: usize) -> Size {
        self.arguments.get(argument).map_or(Size::UNKNOWN, Estimated::size)
    }

    /// The value of an argument that is an integer literal.
    fn number(&self, argument: usize) -> Option<u64> {
        match &self.source.args.get(argument)?.expr {
            Expr::Literal(LiteralValue::Int(number)) => Some(number.inner().cast_unsigned()),
            _ => None,
        }
    }

    fn function(&self) -> Cost {
        let (first, second, kinds) = (self.size(0), self.size(1), self.kinds.as_slice());
        let compared = Size(0, first.1.min(second.1)).traversal_cost(CHAR_COST);
        match self.name {
            operators::EQUALS if matches!(kinds, [Type::Opaque(a), Type::Opaque(b)] if a == b) => {
                let is_url = matches!(kinds, [Type::Opaque(name), _] if **name == *"kubernetes.URL");
                (if is_url { second.traversal_cost(CHAR_COST) } else { 1 }, None)
            }
            operators::EQUALS | operators::NOT_EQUALS => (compared, None),
            operators::LESS | operators::LESS_EQUALS | operators::GREATER | operators::GREATER_EQUALS
                if kinds.iter().all(|kind| matches!(kind, Type::String | Type::Bytes | Type::Dyn)) =>
            {
                (compared.max(kinds.contains(&&Type::Dyn).into()), None)
            }
            operators::IN if !matches!(kinds, [_, Type::Map(..)]) => (second.1, None),
            "bytes" if matches!(kinds, [Type::String | Type::Dyn]) => {
                (first.traversal_cost(CHAR_COST), Some(Size(first.0, first.1.saturating_mul(4))))
            }
            "string" if matches!(kinds, [Type::Bytes | Type::Dyn]) => {
                (first.traversal_cost(CHAR_COST), Some(Size(first.0 / 4, first.1)))
            }
            "strings.quote" => {
                (first.traversal_cost(CHAR_COST), Some(first.times(Size(1, 2)).plus(Size(2, 2))))
            }
            "url" => (first.traversal_cost(CHAR_COST), Some(first)),
            "quantity" | "isQuantity" | "semver" | "isSemver" | "ip" | "isIP" | "cidr" | "isCIDR" => {
                (first.traversal_cost(CHAR_COST), None)
            }
            "ip.isCanonical" => (first.traversal_cost(2.0 * CHAR_COST), None),
            "sets.contains" | "sets.intersects" => (first.times(second).1.saturating_add(1), None),
            "sets.equivalent" => (first.times(second).traversal_cost(2.0).saturating_add(1), None),
            "lists.range" => list(Size(0, self.number(0).unwrap_or(u64::MAX)), 1.0),
            _ => (1, None),
        }
    }

    fn method(&self, target: &Estimated<'_>, kind: &Type) -> Cost {
        let (own, first, kinds) = (target.size(), self.size(0), self.kinds.as_slice());
        let searched = || {
            own.plus(Size(1, 1))
                .traversal_cost(CHAR_COST)
                .saturating_mul(first.traversal_cost(PATTERN_CHAR_COST))
        };
        match (self.name, kind) {
            ("startsWith" | "endsWith", _) => (first.traversal_cost(CHAR_COST), None),
            ("contains", _) => {
                (own.traversal_cost(CHAR_COST).saturating_mul(first.traversal_cost(CHAR_COST)), None)
            }
            ("matches", _) => (searched(), None),
            ("find" | "findAll", _) => (searched(), Some(Size(0, own.1))),
            ("format", _) => (own.traversal_cost(CHAR_COST), None),
            ("lowerAscii" | "upperAscii" | "substring" | "trim", _) => {
                (own.traversal_cost(CHAR_COST), Some(own))
            }
            ("replace", _) => {
                (own.traversal_cost(2.0 * CHAR_COST), Some(own.after_replace(first, self.size(1))))
            }
            ("split", _) => {
                (own.traversal_cost(2.0 * CHAR_COST), Some(Size(0, self.number(1).unwrap_or(own.1))))
            }
            ("isSorted" | "sum" | "max" | "min" | "indexOf" | "lastIndexOf", Type::List(of)) => {
                let is_text = matches!(**of, Type::String | Type::Bytes);
                let item = if is_text { items(target).traversal_cost(CHAR_COST) } else { 0 };
                (own.1.saturating_mul(item.saturating_add(1)), None)
            }
            ("indexOf" | "lastIndexOf", _) => (own.traversal_cost(CHAR_COST), None),
            ("join", _) => {
                let between = Size(own.0.saturating_sub(1), own.1.saturating_sub(1));
                let between = if kinds.is_empty() { Size(0, 0) } else { first.times(between) };
                let size = own.times(items(target)).plus(between);
                (size.traversal_cost(CHAR_COST), Some(size))
            }
            ("reverse", _) => list(own, 1.0),
            ("slice", _) => {
                let (start, end) = (self.number(0).unwrap_or(0), self.number(1).unwrap_or(own.1));
                list(Size(0, end.saturating_sub(start)), 1.0)
            }
            ("flatten", _) if kinds.is_empty() => list(own, 1.0),
            ("flatten", _) => list(own, self.number(0).unwrap_or(u64::MAX) as f64),
            ("distinct", _) => list(own.times(own), 2.0),
            ("sort", Type::List(of)) => sorted(own, of),
            ("@sortByAssociatedKeys", _) => match kinds {
                [Type::List(of)] => sorted(first, of),
                _ => (1, None),
            },
            ("containsIP" | "containsCIDR", _) => {
                let parsed =
                    if matches!(kinds, [Type::Opaque(_)]) { 0 } else { first.traversal_cost(CHAR_COST) };
                let masked =
                    if self.name == "containsCIDR" { IP_SIZE.traversal_cost(CHAR_COST) + 1 } else { 0 };
                (IP_SIZE.plus(IP_SIZE).traversal_cost(CHAR_COST).saturating_add(parsed + masked), None)
            }
            ("validate", _) => (
                (first.traversal_cost(CHAR_COST) as f64 * MAX_FORMAT_PATTERN * PATTERN_CHAR_COST).ceil()
                    as u64,
                None,
            ),
            ("check", _) => (AUTHORIZATION_COST, None),
            _ => (1, None),
        }
    }
}

/// Cost of a function that makes a list of this size.
fn list(size: Size, each: f64) -> Cost {
    (size.traversal_cost(each).saturating_add(LIST_COST + 1), Some(size))
}

/// Cost of a sort, which compares each key with each other one.
fn sorted(keys: Size, of: &Type) -> Cost {
    let read = if matches!(of, Type::String | Type::Bytes) { CHAR_COST } else { 0.0 };
    list(keys.times(keys), 2.0 + read)
}

/// The size of a list's items, by the schema.
fn items(list: &Estimated<'_>) -> Size {
    match list.origin {
        Origin::At(field) => field.values.as_ref().map_or(Size::UNKNOWN, |values| Size(0, values.most)),
        Origin::Made | Origin::Unknown => Size::UNKNOWN,
    }
}
