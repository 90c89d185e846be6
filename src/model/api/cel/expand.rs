//! Traversal of expression trees, and instrumentation with cost accounting: see [`budget`](super::budget).

use std::collections::BTreeSet;

use cel::common::ast::{CallExpr, ComprehensionExpr, EntryExpr, Expr, IdedExpr, LiteralValue, operators};

use super::{
    budget::COST,
    checker::{Types, qualified_name},
    types::Type,
};

/// The direct children of an expression.
pub(super) fn children(expression: &IdedExpr) -> Vec<&IdedExpr> {
    match &expression.expr {
        Expr::Unspecified | Expr::Ident(_) | Expr::Literal(_) => Vec::new(),
        Expr::Select(select) => vec![&select.operand],
        Expr::Call(call) => call.target.as_deref().into_iter().chain(&call.args).collect(),
        Expr::List(list) => list.elements.iter().collect(),
        Expr::Map(map) => map.entries.iter().flat_map(|entry| entry_children(&entry.expr)).collect(),
        Expr::Struct(object) => object.entries.iter().flat_map(|entry| entry_children(&entry.expr)).collect(),
        Expr::Comprehension(l) => {
            vec![&l.iter_range, &l.accu_init, &l.loop_cond, &l.loop_step, &l.result]
        }
    }
}

fn entry_children(entry: &EntryExpr) -> Vec<&IdedExpr> {
    match entry {
        EntryExpr::StructField(field) => vec![&field.value],
        EntryExpr::MapEntry(entry) => vec![&entry.key, &entry.value],
    }
}

pub(super) fn children_mut(expression: &mut IdedExpr) -> Vec<&mut IdedExpr> {
    match &mut expression.expr {
        Expr::Unspecified | Expr::Ident(_) | Expr::Literal(_) => Vec::new(),
        Expr::Select(select) => vec![&mut select.operand],
        Expr::Call(call) => call.target.as_deref_mut().into_iter().chain(&mut call.args).collect(),
        Expr::List(list) => list.elements.iter_mut().collect(),
        Expr::Map(map) => {
            map.entries.iter_mut().flat_map(|entry| entry_children_mut(&mut entry.expr)).collect()
        }
        Expr::Struct(object) => {
            object.entries.iter_mut().flat_map(|entry| entry_children_mut(&mut entry.expr)).collect()
        }
        Expr::Comprehension(l) => {
            vec![&mut l.iter_range, &mut l.accu_init, &mut l.loop_cond, &mut l.loop_step, &mut l.result]
        }
    }
}

fn entry_children_mut(entry: &mut EntryExpr) -> Vec<&mut IdedExpr> {
    match entry {
        EntryExpr::StructField(field) => vec![&mut field.value],
        EntryExpr::MapEntry(entry) => vec![&mut entry.key, &mut entry.value],
    }
}

/// The identifiers in an expression.
pub(super) fn names(expression: &IdedExpr) -> BTreeSet<String> {
    let (mut names, mut open) = (BTreeSet::new(), vec![expression]);
    while let Some(part) = open.pop() {
        if let Expr::Ident(name) = &part.expr {
            names.insert(name.clone());
        }
        open.extend(children(part));
    }
    names
}

/// The literal regular expressions in an expression.
pub(super) fn patterns(expression: &IdedExpr) -> BTreeSet<&str> {
    let (mut patterns, mut open) = (BTreeSet::new(), vec![expression]);
    while let Some(part) = open.pop() {
        if let Expr::Call(call) = &part.expr
            && matches!(call.func_name.as_str(), "matches" | "find" | "findAll")
            && let Some(pattern) = call.args.get(usize::from(call.target.is_none()))
            && let Expr::Literal(LiteralValue::String(text)) = &pattern.expr
        {
            patterns.insert(text.inner());
        }
        open.extend(children(part));
    }
    patterns
}

/// The depth of an expression. Iterative, because callers use it to decide whether recursion is safe.
pub(super) fn depth(expression: &IdedExpr) -> usize {
    let (mut deepest, mut open) = (0, vec![(expression, 1)]);
    while let Some((expression, depth)) = open.pop() {
        deepest = deepest.max(depth);
        open.extend(children(expression).into_iter().map(|part| (part, depth + 1)));
    }
    deepest
}

/// Functions whose cost does not depend on the size of their arguments.
const CONSTANT_TIME: [&str; 12] =
    ["size", "dyn", "type", "hasValue", "value", "or", "orValue", "_[_]", "_[?_]", "_?_:_", "@key", "@value"];

/// Inserts `@cost` calls into loops and function calls.
pub(super) fn meter(expression: &mut IdedExpr, types: &Types) {
    children_mut(expression).into_iter().for_each(|part| meter(part, types));
    match &mut expression.expr {
        Expr::Comprehension(loops) => meter_iterations(loops),
        Expr::Call(call) if !CONSTANT_TIME.contains(&call.func_name.as_str()) => {
            let library = call.target.as_ref().and_then(|target| qualified_name(&target.expr));
            let library =
                library.is_some_and(|name| !name.is_empty()) && !types.contains_key(&target_id(call));
            let first = match call.target.as_deref_mut() {
                Some(target) if !library => Some(target),
                _ => call.args.first_mut(),
            };
            if let Some(first) = first.filter(|first| is_large(first, types)) {
                cost(first, 1);
            }
        }
        _ => {}
    }
}

fn target_id(call: &CallExpr) -> u64 {
    call.target.as_ref().map_or(0, |target| target.id)
}

fn is_large(expression: &IdedExpr, types: &Types) -> bool {
    // The interpreter recognizes the accumulator by name, so it must not be wrapped.
    if matches!(&expression.expr, Expr::Literal(_))
        || matches!(&expression.expr, Expr::Ident(n) if n.starts_with('@'))
    {
        return false;
    }
    let kind = types.get(&expression.id);
    kind.is_some_and(|kind| {
        matches!(
            kind,
            Type::Dyn
                | Type::String
                | Type::Bytes
                | Type::List(_)
                | Type::Map(..)
                | Type::Object(_)
                | Type::Any(_)
        )
    })
}

/// Adds a cost charge to each iteration of a loop. Keeps the loop's structure, because the interpreter
/// recognizes `map` and `filter` by that structure.
fn meter_iterations(loops: &mut ComprehensionExpr) {
    let price = step_count(&loops.loop_cond) + step_count(&loops.loop_step);
    if !matches!(loops.loop_cond.expr, Expr::Literal(_)) {
        return cost(&mut loops.loop_cond, price);
    }
    let Expr::Call(step) = &mut loops.loop_step.expr else { return };
    match (step.func_name.as_str(), step.args.as_mut_slice()) {
        (operators::CONDITIONAL, [condition, ..]) => cost(condition, price),
        (operators::ADD, [_, IdedExpr { expr: Expr::List(list), .. }]) => {
            list.elements.iter_mut().take(1).for_each(|item| cost(item, price));
        }
        _ => {}
    }
}

/// The number of steps in an expression, excluding nested loops, which are charged separately.
fn step_count(expression: &IdedExpr) -> i64 {
    let own = i64::from(matches!(&expression.expr, Expr::Ident(_) | Expr::Select(_) | Expr::Call(_)));
    match &expression.expr {
        Expr::Comprehension(_) => 1,
        _ => children(expression).into_iter().map(step_count).sum::<i64>() + own,
    }
}

fn cost(expression: &mut IdedExpr, price: i64) {
    let (id, inner) = (expression.id, std::mem::take(expression));
    let price = IdedExpr { id, expr: Expr::Literal(LiteralValue::Int(price.into())) };
    let call = CallExpr { func_name: COST.to_owned(), target: None, args: vec![inner, price] };
    *expression = IdedExpr { id, expr: Expr::Call(call) };
}
