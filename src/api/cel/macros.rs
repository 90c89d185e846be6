//! Expands the macros that the parser lacks: optional-value macros, two-variable comprehensions and `sortBy`.

use cel::common::ast::{
    CallExpr, ComprehensionExpr, EntryExpr, Expr, IdedEntryExpr, IdedExpr, ListExpr, LiteralValue,
    MapEntryExpr, MapExpr, operators,
};

use super::{checker::Mistake, expand::parts_mut};

/// Generated nodes keep the macro call's ID in this many low bits, so that errors can point to the source.
const MADE: u64 = 32;
/// The parser's name for the accumulator. The interpreter recognizes list-building loops by this name.
const RESULT: &str = "@result";
const PAIR: &str = "@pair";
/// The internal functions that two-variable macros expand to.
pub(super) const PAIRS: &str = "@pairs";
pub(super) const KEY: &str = "@key";
pub(super) const VALUE: &str = "@value";
/// Variable that holds the receiver of `optMap` and `optFlatMap`.
pub(super) const TARGET: &str = "@target";
/// Variable that holds the receiver of `sortBy`.
const SORTED: &str = "@sorted";

/// The ID of the source node from which a node was generated.
pub(super) fn origin(id: u64) -> u64 {
    id & ((1 << MADE) - 1)
}

/// Expands macros, the innermost first.
#[derive(Default)]
pub(super) struct Macros {
    made: u64,
    pub(super) mistakes: Vec<Mistake>,
}

/// A call that may be a macro: its ID, receiver and arguments.
struct Call {
    id: u64,
    target: IdedExpr,
    variables: Vec<String>,
    rest: Vec<IdedExpr>,
}

impl Macros {
    pub(super) fn expand(&mut self, expression: &mut IdedExpr) {
        parts_mut(expression).into_iter().for_each(|part| self.expand(part));
        let Expr::Call(CallExpr { func_name, target: Some(_), args }) = &expression.expr else { return };
        let (variables, write): (usize, fn(&mut Self, Call) -> Expr) = match (func_name.as_str(), args.len())
        {
            ("optMap", 2) => (1, |macros, call| macros.mapped(call, true)),
            ("optFlatMap", 2) => (1, |macros, call| macros.mapped(call, false)),
            ("sortBy", 2) => (1, Self::sorted),
            ("all", 3) => (2, |macros, call| macros.every(call, true)),
            ("exists", 3) => (2, |macros, call| macros.every(call, false)),
            ("existsOne" | "exists_one", 3) => (2, Self::exists_one),
            ("transformList", 3 | 4) => (2, Self::list),
            ("transformMap", 3 | 4) => (2, Self::map),
            ("transformMapEntry", 3 | 4) => (2, Self::entries),
            _ => return,
        };
        let id = expression.id;
        let Expr::Call(CallExpr { target: Some(target), mut args, .. }) =
            std::mem::take(&mut expression.expr)
        else {
            return;
        };
        let rest = args.split_off(variables);
        let mut names: Vec<String> = Vec::new();
        for argument in args {
            match argument.expr {
                Expr::Ident(name) if names.contains(&name) => {
                    self.mistakes.push((argument.id, format!("duplicate variable name: {name}")));
                }
                Expr::Ident(name) => names.push(name),
                _ => self.mistakes.push((argument.id, "argument must be a simple name".to_owned())),
            }
        }
        if self.mistakes.is_empty() {
            expression.expr = write(self, Call { id, target: *target, variables: names, rest });
        }
    }

    fn part(&mut self, of: u64, expr: Expr) -> IdedExpr {
        self.made += 1;
        IdedExpr { id: origin(of) | self.made << MADE, expr }
    }

    fn name(&mut self, of: u64, name: &str) -> IdedExpr {
        self.part(of, Expr::Ident(name.to_owned()))
    }

    fn literal(&mut self, of: u64, value: LiteralValue) -> IdedExpr {
        self.part(of, Expr::Literal(value))
    }

    fn call(&mut self, of: u64, name: &str, args: Vec<IdedExpr>) -> IdedExpr {
        self.part(of, Expr::Call(CallExpr { func_name: name.to_owned(), target: None, args }))
    }

    fn on(&mut self, of: u64, target: &str, name: &str, args: Vec<IdedExpr>) -> IdedExpr {
        let target = Some(Box::new(self.name(of, target)));
        self.part(of, Expr::Call(CallExpr { func_name: name.to_owned(), target, args }))
    }

    /// Binds `name` to `value` in `result`, as a comprehension over an empty list whose accumulator is
    /// `name`.
    fn bind(&mut self, of: u64, name: &str, value: IdedExpr, result: IdedExpr) -> IdedExpr {
        let bound = ComprehensionExpr {
            iter_range: self.part(of, Expr::List(ListExpr::default())),
            iter_var: "#unused".to_owned(),
            iter_var2: None,
            accu_var: name.to_owned(),
            accu_init: value,
            loop_cond: self.literal(of, LiteralValue::Boolean(false.into())),
            loop_step: self.name(of, name),
            result,
        };
        self.part(of, Expr::Comprehension(Box::new(bound)))
    }

    /// `target.hasValue() ? optional.of(mapped) : optional.none()`, where the variable is the value.
    fn mapped(&mut self, call: Call, wrap: bool) -> Expr {
        let Call { id, target, variables, mut rest } = call;
        let (given, value) = (self.on(id, TARGET, "hasValue", vec![]), self.on(id, TARGET, "value", vec![]));
        let mut mapped = self.bind(id, &variables[0], value, rest.remove(0));
        if wrap {
            mapped = self.on(id, "optional", "of", vec![mapped]);
        }
        let none = self.on(id, "optional", "none", vec![]);
        let result = self.call(id, operators::CONDITIONAL, vec![given, mapped, none]);
        self.bind(id, TARGET, target, result).expr
    }

    /// Sorts a list by the list of its items' keys.
    fn sorted(&mut self, call: Call) -> Expr {
        let Call { id, target, variables, mut rest } = call;
        let (range, key) = (self.name(id, SORTED), rest.remove(0));
        let keys = self.collect(id, range, &variables[0], None, key);
        let sorted = self.on(id, SORTED, "@sortByAssociatedKeys", vec![keys]);
        self.bind(id, SORTED, target, sorted).expr
    }

    /// `result` for each item of the range for which `condition` holds.
    fn collect(
        &mut self,
        of: u64,
        range: IdedExpr,
        variable: &str,
        condition: Option<IdedExpr>,
        result: IdedExpr,
    ) -> IdedExpr {
        let item = self.part(of, Expr::List(ListExpr::new(vec![result])));
        let sum = self.name(of, RESULT);
        let mut step = self.call(of, operators::ADD, vec![sum, item]);
        if let Some(condition) = condition {
            let sum = self.name(of, RESULT);
            step = self.call(of, operators::CONDITIONAL, vec![condition, step, sum]);
        }
        let init = self.part(of, Expr::List(ListExpr::default()));
        let go_on = self.literal(of, LiteralValue::Boolean(true.into()));
        self.each(of, range, variable, [init, go_on, step])
    }

    /// Builds a comprehension from its initial accumulator, condition and step.
    fn each(
        &mut self,
        of: u64,
        range: IdedExpr,
        variable: &str,
        [init, go_on, step]: [IdedExpr; 3],
    ) -> IdedExpr {
        let loops = ComprehensionExpr {
            iter_range: range,
            iter_var: variable.to_owned(),
            iter_var2: None,
            accu_var: RESULT.to_owned(),
            accu_init: init,
            loop_cond: go_on,
            loop_step: step,
            result: self.name(of, RESULT),
        };
        self.part(of, Expr::Comprehension(Box::new(loops)))
    }

    /// The receiver as a list of pairs, and the call's arguments with both variables bound to one pair's
    /// parts.
    fn pairs(&mut self, call: Call) -> (u64, IdedExpr, Vec<IdedExpr>) {
        let Call { id, target, variables, rest } = call;
        let mut bound = Vec::new();
        for part in rest {
            let (key, value) = (self.name(id, PAIR), self.name(id, PAIR));
            let (key, value) = (self.call(id, KEY, vec![key]), self.call(id, VALUE, vec![value]));
            let part = self.bind(id, &variables[1], value, part);
            bound.push(self.bind(id, &variables[0], key, part));
        }
        (id, self.call(id, PAIRS, vec![target]), bound)
    }

    fn every(&mut self, call: Call, all: bool) -> Expr {
        let (id, range, mut parts) = self.pairs(call);
        let mut open = self.name(id, RESULT);
        if !all {
            open = self.call(id, operators::LOGICAL_NOT, vec![open]);
        }
        let go_on = self.call(id, operators::NOT_STRICTLY_FALSE, vec![open]);
        let (sum, holds) = (self.name(id, RESULT), parts.remove(0));
        let both = if all { operators::LOGICAL_AND } else { operators::LOGICAL_OR };
        let step = self.call(id, both, vec![sum, holds]);
        let init = self.literal(id, LiteralValue::Boolean(all.into()));
        self.each(id, range, PAIR, [init, go_on, step]).expr
    }

    fn exists_one(&mut self, call: Call) -> Expr {
        let (id, range, mut parts) = self.pairs(call);
        let (condition, one) = (parts.remove(0), self.literal(id, LiteralValue::Int(1.into())));
        let found = self.collect(id, range, PAIR, Some(condition), one);
        let count = self.call(id, "size", vec![found]);
        let one = self.literal(id, LiteralValue::Int(1.into()));
        self.call(id, operators::EQUALS, vec![count, one]).expr
    }

    fn list(&mut self, call: Call) -> Expr {
        let (id, range, mut parts) = self.pairs(call);
        let result = parts.pop().unwrap_or_default();
        self.collect(id, range, PAIR, parts.pop(), result).expr
    }

    fn map(&mut self, call: Call) -> Expr {
        let (id, range, mut parts) = self.pairs(call);
        let pair = self.name(id, PAIR);
        let key = self.call(id, KEY, vec![pair]);
        let entry = MapEntryExpr { key, value: parts.pop().unwrap_or_default(), optional: false };
        let entry = IdedEntryExpr { id: origin(id), expr: EntryExpr::MapEntry(entry) };
        let result = self.part(id, Expr::Map(MapExpr { entries: vec![entry] }));
        let maps = self.collect(id, range, PAIR, parts.pop(), result);
        self.call(id, "@merged", vec![maps]).expr
    }

    fn entries(&mut self, call: Call) -> Expr {
        let (id, range, mut parts) = self.pairs(call);
        let result = parts.pop().unwrap_or_default();
        let maps = self.collect(id, range, PAIR, parts.pop(), result);
        self.call(id, "@merged", vec![maps]).expr
    }
}
