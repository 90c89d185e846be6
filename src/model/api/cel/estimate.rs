//! Static estimate of an expression's worst-case cost.
//!
//! Kubernetes rejects CRDs whose rules could cost too much. The numbers are those of cel-go and Kubernetes'
//! libraries, so the same CRDs are rejected here. Only two-variable macros, which expand differently here,
//! may cost slightly more.

mod functions;

use cel::common::ast::{CallExpr, ComprehensionExpr, EntryExpr, Expr, IdedExpr, LiteralValue, operators};

use super::{
    checker::{Types, qualified_name},
    macros::{KEY, PAIRS, TARGET, VALUE},
    overloads,
    types::{Field, Type},
};
use functions::Call;

/// Cost of reading a character.
const CHAR_COST: f64 = 0.1;
/// The base cost of creating a list or a map.
const LIST_COST: u64 = 10;
const MAP_COST: u64 = 30;

/// The minimum and maximum size of a value, in characters, bytes, items or entries.
#[derive(Clone, Copy, Debug)]
struct Size(u64, u64);

impl Size {
    const UNKNOWN: Self = Self(0, u64::MAX);

    fn exactly(size: usize) -> Self {
        Self(size as u64, size as u64)
    }

    fn or(self, other: Self) -> Self {
        Self(self.0.min(other.0), self.1.max(other.1))
    }

    fn plus(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0), self.1.saturating_add(other.1))
    }

    fn times(self, other: Self) -> Self {
        Self(self.0.saturating_mul(other.0), self.1.saturating_mul(other.1))
    }

    /// The cost of traversing the value once.
    fn traversal_cost(self, each: f64) -> u64 {
        (self.1 as f64 * each).ceil() as u64
    }

    /// Estimates a string's size after substrings of size `from` are replaced with strings of size `to`.
    fn after_replace(self, from: Self, to: Self) -> Self {
        let length = |own: u64, from: u64, to: u64, stays: bool| match from {
            0 => own.saturating_add(1).saturating_mul(to).saturating_add(own),
            _ if stays => own,
            _ => own.div_ceil(from).saturating_mul(to),
        };
        Self(length(self.0, from.1, to.0, from.1 <= to.0), length(self.1, from.0, to.1, to.1 <= from.0))
    }
}

/// The schema node that a value comes from.
#[derive(Clone, Copy, Debug)]
enum Origin<'a> {
    /// The value is constructed by the expression, so it has no schema node. As in Kubernetes, its children
    /// are looked up from the schema root.
    Made,
    At(&'a Field),
    Unknown,
}

/// The estimate for an expression: its cost, and the size and schema node of its value.
#[derive(Clone, Copy, Debug)]
struct Estimated<'a> {
    cost: u64,
    size: Option<Size>,
    origin: Origin<'a>,
    /// The sizes of keys and values, if the expression constructs a list or a map.
    entries: Option<(Size, Size)>,
}

impl Estimated<'_> {
    fn computed(cost: u64, size: Option<Size>) -> Self {
        Self { cost, size, origin: Origin::Made, entries: None }
    }

    fn size(&self) -> Size {
        self.size.unwrap_or(Size::UNKNOWN)
    }

    /// The key and value sizes that cover both this value and `other`.
    fn entries_or(&self, other: &Self) -> Option<(Size, Size)> {
        let (own, other) = self.entries.zip(other.entries)?;
        Some((own.0.or(other.0), own.1.or(other.1)))
    }
}

struct Estimate<'a> {
    types: &'a Types,
    /// The type of `self` and `oldSelf`.
    root: &'a Field,
    /// Comprehension variables, the innermost last.
    variables: Vec<(&'a str, Estimated<'a>)>,
}

/// The worst-case cost of an expression in which `self` has the schema `root`.
pub(super) fn cost(expression: &IdedExpr, types: &Types, root: &Field) -> u64 {
    Estimate { types, root, variables: Vec::new() }.value(expression).cost
}

impl<'a> Estimate<'a> {
    fn kind(&self, expression: &IdedExpr) -> &'a Type {
        self.types.get(&expression.id).unwrap_or(&Type::Dyn)
    }

    fn value(&mut self, expression: &'a IdedExpr) -> Estimated<'a> {
        let known = match &expression.expr {
            Expr::Unspecified | Expr::Struct(_) => Estimated::computed(0, None),
            Expr::Literal(value) => Estimated::computed(0, Some(literal(value))),
            Expr::Ident(name) => match self.variables.iter().rev().find(|(known, _)| known == name) {
                Some((_, known)) => {
                    let placed = self.size_at(expression, known.origin);
                    Estimated { cost: 1, size: placed.or(known.size), ..*known }
                }
                None => Estimated { origin: Origin::At(self.root), ..Estimated::computed(1, None) },
            },
            Expr::Select(select) => {
                let operand = self.value(&select.operand);
                let steps =
                    matches!(self.kind(&select.operand), Type::Map(..) | Type::Object(_) | Type::Any(_));
                if select.test {
                    Estimated::computed(operand.cost, None)
                } else {
                    Estimated {
                        origin: self.descend(operand.origin, |field| field.field(&select.field)),
                        ..Estimated::computed(operand.cost.saturating_add(steps.into()), None)
                    }
                }
            }
            Expr::Call(call) => self.call(expression, call),
            Expr::List(list) => {
                let items: Vec<_> = list.elements.iter().map(|item| self.value(item)).collect();
                let size = items.iter().map(Estimated::size).reduce(Size::or).unwrap_or(Size(0, 0));
                let entries = Some((Size(1, 1), size));
                Estimated {
                    entries,
                    ..Estimated::computed(sum(&items, LIST_COST), Some(Size::exactly(items.len())))
                }
            }
            Expr::Map(map) => {
                let entries = map.entries.iter().filter_map(|entry| match &entry.expr {
                    EntryExpr::MapEntry(entry) => Some(entry),
                    EntryExpr::StructField(_) => None,
                });
                let (keys, values): (Vec<_>, Vec<_>) =
                    entries.map(|entry| (self.value(&entry.key), self.value(&entry.value))).unzip();
                let size = |all: &[Estimated<'_>]| {
                    all.iter().map(Estimated::size).reduce(Size::or).unwrap_or(Size(0, 0))
                };
                let entries = Some((size(&keys), size(&values)));
                let cost = sum(&values, sum(&keys, MAP_COST));
                Estimated { entries, ..Estimated::computed(cost, Some(Size::exactly(keys.len()))) }
            }
            Expr::Comprehension(loops) => self.comprehension(loops),
        };
        let size = known.size.or_else(|| self.size_at(expression, known.origin));
        Estimated { size, ..known }
    }

    /// The size of a value from its schema node or, failing that, from its type.
    fn size_at(&self, expression: &IdedExpr, origin: Origin<'_>) -> Option<Size> {
        match origin {
            Origin::At(field) => Some(Size(0, field.most)),
            Origin::Made | Origin::Unknown => is_scalar(self.kind(expression)).then_some(Size(1, 1)),
        }
    }

    fn descend(&self, origin: Origin<'a>, step: impl FnOnce(&'a Field) -> Option<&'a Field>) -> Origin<'a> {
        match origin {
            Origin::Made => Origin::At(self.root),
            Origin::At(field) => step(field).map_or(Origin::Unknown, Origin::At),
            Origin::Unknown => Origin::Unknown,
        }
    }

    fn comprehension(&mut self, loops: &'a ComprehensionExpr) -> Estimated<'a> {
        let (range, start) = (self.value(&loops.iter_range), self.value(&loops.accu_init));
        let before = range.cost.saturating_add(start.cost);
        self.variables.push((&loops.accu_var, start));
        if is_binding(loops) {
            // Kubernetes expands `optMap`, `optFlatMap` and two-variable macros without binding a variable,
            // so the binding that we add must cost nothing.
            let own = loops.accu_var == TARGET || calls(&loops.accu_init, &[KEY, VALUE]);
            let before = if own { start.cost } else { before };
            let result = self.value(&loops.result);
            self.variables.pop();
            return Estimated { cost: before.saturating_add(result.cost), origin: Origin::Made, ..result };
        }
        let item = match self.kind(&loops.iter_range) {
            _ if calls(&loops.iter_range, &[PAIRS]) => Estimated { size: None, ..range },
            Type::List(_) => self.item(&range),
            _ => self.key(&range),
        };
        self.variables.push((&loops.iter_var, item));
        let (condition, step) = (self.value(&loops.loop_cond), self.value(&loops.loop_step));
        self.variables.pop();
        let result = self.value(&loops.result);
        self.variables.pop();
        let each = condition.cost.saturating_add(step.cost);
        let cost = range.size().1.saturating_mul(each).saturating_add(before).saturating_add(result.cost);
        let (size, entries) = match loops.accu_init.expr {
            Expr::Literal(_) => (start.size, None),
            Expr::List(_) | Expr::Map(_) => (Some(range.size()), step.entries),
            _ => (None, None),
        };
        Estimated { entries, ..Estimated::computed(cost, size) }
    }

    fn call(&mut self, expression: &'a IdedExpr, call: &'a CallExpr) -> Estimated<'a> {
        let library = call.target.as_ref().and_then(|target| qualified_name(&target.expr));
        let library = library.and_then(|name| overloads::function(&format!("{name}.{}", call.func_name)));
        let target = call.target.as_deref().filter(|_| library.is_none());
        let call = Call {
            name: library.map_or(&call.func_name, |(name, _)| name),
            target: target.map(|target| (self.value(target), self.kind(target))),
            arguments: call.args.iter().map(|argument| self.value(argument)).collect(),
            kinds: call.args.iter().map(|argument| self.kind(argument)).collect(),
            source: call,
        };
        let given = sum(&call.arguments, call.target.as_ref().map_or(0, |(target, _)| target.cost));
        match (call.name, call.arguments.as_slice()) {
            (PAIRS, [of]) => *of,
            (KEY, [pair]) => self.key(pair),
            (VALUE, [pair]) => self.item(pair),
            ("dyn", [value]) => Estimated { cost: given.saturating_add(1), origin: Origin::Made, ..*value },
            (operators::LOGICAL_AND | operators::LOGICAL_OR, _) => Estimated::computed(given, None),
            (operators::CONDITIONAL, [condition, yes, no]) => {
                let cost = condition.cost.saturating_add(yes.cost.max(no.cost));
                let size = Some(yes.size().or(no.size()));
                Estimated { entries: yes.entries_or(no), ..Estimated::computed(cost, size) }
            }
            (operators::INDEX, [of, _]) => Estimated { cost: given.saturating_add(1), ..self.item(of) },
            (operators::ADD, [a, b]) if !is_scalar(self.kind(expression)) => {
                let size = a.size().plus(b.size());
                let own = if matches!(self.kind(expression), Type::List(_)) {
                    1
                } else {
                    size.traversal_cost(CHAR_COST)
                };
                Estimated {
                    entries: a.entries_or(b),
                    ..Estimated::computed(given.saturating_add(own), Some(size))
                }
            }
            _ => {
                let (own, size) = call.cost();
                Estimated::computed(given.saturating_add(own), size)
            }
        }
    }

    /// A key of a map.
    fn key(&self, of: &Estimated<'a>) -> Estimated<'a> {
        let origin = self.descend(of.origin, |field| field.keys.as_deref());
        Estimated { origin, ..Estimated::computed(0, of.entries.map(|(keys, _)| keys)) }
    }

    /// An item of a list, or a value of a map.
    fn item(&self, of: &Estimated<'a>) -> Estimated<'a> {
        let origin = self.descend(of.origin, |field| field.values.as_deref());
        Estimated { origin, ..Estimated::computed(0, of.entries.map(|(_, values)| values)) }
    }
}

fn sum(parts: &[Estimated<'_>], first: u64) -> u64 {
    parts.iter().fold(first, |sum, part| sum.saturating_add(part.cost))
}

fn literal(value: &LiteralValue) -> Size {
    match value {
        LiteralValue::String(text) => Size::exactly(text.inner().chars().count()),
        LiteralValue::Bytes(bytes) => Size::exactly(bytes.inner().len()),
        _ => Size(1, 1),
    }
}

/// Whether values of the type have a fixed size.
fn is_scalar(kind: &Type) -> bool {
    match kind {
        Type::Optional(of) => is_scalar(of),
        Type::Bool | Type::Double | Type::Duration | Type::Int | Type::Timestamp | Type::Uint => true,
        _ => false,
    }
}

/// Whether a comprehension only binds a variable and never iterates.
fn is_binding(loops: &ComprehensionExpr) -> bool {
    let never =
        matches!(&loops.loop_cond.expr, Expr::Literal(LiteralValue::Boolean(go_on)) if !go_on.inner());
    never && matches!(&loops.iter_range.expr, Expr::List(list) if list.elements.is_empty())
}

fn calls(expression: &IdedExpr, functions: &[&str]) -> bool {
    matches!(&expression.expr, Expr::Call(call) if functions.contains(&call.func_name.as_str()))
}
