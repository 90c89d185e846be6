//! The type checker: every name must be declared, and every call must match an overload. Error messages are
//! those of cel-go.

use std::collections::HashMap;

use cel::common::ast::{CallExpr, ComprehensionExpr, EntryExpr, Expr, IdedExpr, LiteralValue, operators};

use super::{
    library,
    overloads::{self, Function},
    types::{Substitutions, Type},
};

/// Type names, which are also values.
const TYPES: [&str; 12] = [
    "bool",
    "bytes",
    "double",
    "google.protobuf.Duration",
    "google.protobuf.Timestamp",
    "int",
    "list",
    "map",
    "null_type",
    "string",
    "type",
    "uint",
];

/// A type error and the ID of its expression node.
pub(super) type TypeError = (u64, String);

/// The types of expression nodes, by ID.
pub(super) type Types = HashMap<u64, Type>;

struct Checker<'a> {
    /// Variables, the innermost last.
    variables: Vec<(&'a str, Type)>,
    substitutions: Substitutions,
    types: Types,
    errors: Vec<TypeError>,
    /// Whether list literals may mix types, which is allowed only in the arguments of `format`.
    mixed: bool,
}

/// Type-checks an expression with these variables, and returns the types of its nodes.
pub(super) fn check(expression: &IdedExpr, variables: &[(&str, Type)]) -> Result<Types, Vec<TypeError>> {
    let mut checker = Checker {
        variables: variables.to_vec(),
        substitutions: Substitutions::default(),
        types: Types::new(),
        errors: Vec::new(),
        mixed: false,
    };
    checker.check(expression);
    if !checker.errors.is_empty() {
        return Err(checker.errors);
    }
    let (substitutions, mut types) = (checker.substitutions, checker.types);
    for kind in types.values_mut() {
        *kind = substitutions.resolve(kind);
    }
    Ok(types)
}

/// The qualified name that an expression denotes, such as `optional.of`.
pub(super) fn qualified_name(expression: &Expr) -> Option<String> {
    match expression {
        Expr::Ident(name) => Some(name.clone()),
        Expr::Select(select) if !select.test => {
            Some(format!("{}.{}", qualified_name(&select.operand.expr)?, select.field))
        }
        _ => None,
    }
}

impl<'a> Checker<'a> {
    fn check(&mut self, expression: &'a IdedExpr) -> Type {
        let kind = match &expression.expr {
            Expr::Unspecified => Type::Error,
            Expr::Literal(value) => literal(value),
            Expr::Ident(name) => self.name(name).unwrap_or_else(|| self.undeclared(expression.id, name)),
            Expr::Select(select) => {
                // `google.protobuf.Duration` and `authorizer.requestResource` are single names, not field
                // selections.
                let qualified = qualified_name(&expression.expr).and_then(|name| self.name(&name));
                qualified.unwrap_or_else(|| {
                    let field = self.field(expression.id, &select.operand, &select.field, false);
                    if select.test { Type::Bool } else { field }
                })
            }
            Expr::Call(call) => self.call(expression.id, call),
            Expr::List(list) => {
                let mut of = None;
                for (i, item) in list.elements.iter().enumerate() {
                    let kind = self.check(item);
                    let kind = self.element_type(item.id, kind, list.optional_indices.contains(&i));
                    of = Some(self.join(item.id, of, kind));
                }
                Type::List(Box::new(of.unwrap_or_else(|| self.substitutions.fresh())))
            }
            Expr::Map(map) => {
                let (mut keys, mut values) = (None, None);
                for entry in &map.entries {
                    let EntryExpr::MapEntry(entry) = &entry.expr else { continue };
                    let key = self.check(&entry.key);
                    keys = Some(self.join(entry.key.id, keys, key));
                    let value = self.check(&entry.value);
                    let value = self.element_type(entry.value.id, value, entry.optional);
                    values = Some(self.join(entry.value.id, values, value));
                }
                let keys = keys.unwrap_or_else(|| self.substitutions.fresh());
                Type::Map(Box::new(keys), Box::new(values.unwrap_or_else(|| self.substitutions.fresh())))
            }
            Expr::Struct(object) => self.undeclared(expression.id, &object.type_name),
            Expr::Comprehension(loops) => self.comprehension(loops),
        };
        self.types.insert(expression.id, kind.clone());
        kind
    }

    fn report(&mut self, id: u64, text: String) -> Type {
        self.errors.push((id, text));
        Type::Error
    }

    fn undeclared(&mut self, id: u64, name: &str) -> Type {
        self.report(id, format!("undeclared reference to '{name}' (in container '')"))
    }

    fn name(&self, name: &str) -> Option<Type> {
        let variable = self.variables.iter().rev().find(|(substitutions, _)| *substitutions == name);
        variable.map(|(_, kind)| kind.clone()).or_else(|| TYPES.contains(&name).then_some(Type::Type))
    }

    /// The type of an item in a literal. For an optional item (`?x`), this is the wrapped type.
    fn element_type(&mut self, id: u64, kind: Type, optional: bool) -> Type {
        match self.substitutions.resolve(&kind) {
            _ if !optional => kind,
            Type::Optional(of) => *of,
            kind if kind.is_dyn() => kind,
            kind => self.report(id, format!("expected type 'optional_type({kind})' but found '{kind}'")),
        }
    }

    /// Unifies an item's type with that of the preceding items.
    fn join(&mut self, id: u64, before: Option<Type>, kind: Type) -> Type {
        let Some(before) = before else { return kind };
        if self.substitutions.unify_all(&[(before.clone(), kind.clone())]) {
            return if kind.is_dyn() && !before.is_dyn() { kind } else { before };
        }
        if self.mixed {
            return Type::Dyn;
        }
        let (before, kind) = (self.substitutions.resolve(&before), self.substitutions.resolve(&kind));
        self.report(id, format!("expected type '{before}' but found '{kind}'"))
    }

    fn expect(&mut self, id: u64, expected: &Type, found: &Type) {
        if !self.substitutions.unify_all(&[(expected.clone(), found.clone())]) {
            let (expected, found) = (self.substitutions.resolve(expected), self.substitutions.resolve(found));
            self.report(id, format!("expected type '{expected}' but found '{found}'"));
        }
    }

    fn field(&mut self, id: u64, operand: &'a IdedExpr, name: &str, optional: bool) -> Type {
        let target = self.check(operand);
        let target = self.substitutions.resolve(&target);
        let (target, was_optional) = match target {
            Type::Optional(of) => (*of, true),
            other => (other, false),
        };
        let field = match &target {
            Type::Map(_, value) => (**value).clone(),
            Type::Object(object) => match object.fields.get(name) {
                Some(field) => field.kind.clone(),
                None => self.report(id, format!("undefined field '{name}'")),
            },
            Type::Any(_) => {
                self.substitutions.unify_all(&[(Type::Dyn, target)]);
                Type::Dyn
            }
            kind if kind.is_dyn() => Type::Dyn,
            kind => self.report(id, format!("type '{kind}' does not support field selection")),
        };
        if optional || was_optional { Type::Optional(Box::new(field)) } else { field }
    }

    fn call(&mut self, id: u64, call: &'a CallExpr) -> Type {
        if call.func_name == operators::OPT_SELECT {
            return match call.args.as_slice() {
                [operand, IdedExpr { expr: Expr::Literal(LiteralValue::String(name)), .. }] => {
                    self.field(id, operand, name.inner(), true)
                }
                _ => self.report(id, "unsupported optional field selection".to_owned()),
            };
        }
        let mixed = self.mixed;
        self.mixed |= call.func_name == "format";
        let mut arguments: Vec<Type> = call.args.iter().map(|argument| self.check(argument)).collect();
        self.mixed = mixed;
        if let [argument] = call.args.as_slice()
            && let Expr::Literal(LiteralValue::String(text)) = &argument.expr
            && !library::accepts_literal(&call.func_name, text.inner())
        {
            self.report(argument.id, format!("invalid {} argument", call.func_name));
        }
        let qualified = call.target.as_ref().and_then(|target| qualified_name(&target.expr));
        let qualified = qualified.map(|prefix| format!("{prefix}.{}", call.func_name));
        if let Some((name, function)) = qualified.and_then(|name| overloads::function(&name)) {
            return self.overload(id, name, function, false, &arguments);
        }
        if let Some(target) = &call.target {
            arguments.insert(0, self.check(target));
        }
        match overloads::function(&call.func_name) {
            Some((name, function)) => self.overload(id, name, function, call.target.is_some(), &arguments),
            None => self.undeclared(id, &call.func_name),
        }
    }

    fn overload(
        &mut self,
        id: u64,
        name: &str,
        function: &[Function],
        member: bool,
        arguments: &[Type],
    ) -> Type {
        let mut result: Option<Type> = None;
        for form in
            function.iter().filter(|form| form.member == member && form.takes.len() == arguments.len())
        {
            let first = self.substitutions.fresh_range(form.any);
            let takes = form.takes.iter().map(|kind| instantiate(kind, first));
            let pairs: Vec<_> = arguments.iter().cloned().zip(takes).collect();
            if !self.substitutions.unify_all(&pairs) {
                continue;
            }
            let returned = self.substitutions.resolve(&instantiate(&form.result_type, first));
            result = match result {
                Some(before) if before != returned => Some(Type::Dyn),
                _ => Some(returned),
            };
        }
        result.unwrap_or_else(|| {
            let texts: Vec<_> = arguments.iter().map(|kind| self.format_type(kind)).collect();
            let signature = match texts.split_first() {
                Some((target, rest)) if member => format!("{target}.({})", rest.join(", ")),
                _ => format!("({})", texts.join(", ")),
            };
            self.report(id, format!("found no matching overload for '{name}' applied to '{signature}'"))
        })
    }

    /// Formats a type for an error message, with unbound type parameters as `dyn`.
    fn format_type(&self, kind: &Type) -> String {
        fn erase_parameters(kind: Type) -> Type {
            match kind {
                Type::Any(_) => Type::Dyn,
                Type::List(of) => Type::List(Box::new(erase_parameters(*of))),
                Type::Optional(of) => Type::Optional(Box::new(erase_parameters(*of))),
                Type::Map(key, value) => {
                    Type::Map(Box::new(erase_parameters(*key)), Box::new(erase_parameters(*value)))
                }
                other => other,
            }
        }
        erase_parameters(self.substitutions.resolve(kind)).to_string()
    }

    fn comprehension(&mut self, loops: &'a ComprehensionExpr) -> Type {
        let range = self.check(&loops.iter_range);
        let sum = self.check(&loops.accu_init);
        let outside = self.variables.len();
        self.variables.push((&loops.accu_var, sum.clone()));
        let (first, second) = match self.substitutions.resolve(&range) {
            Type::List(of) if loops.iter_var2.is_some() => (Type::Int, *of),
            Type::List(of) => (*of, Type::Error),
            Type::Map(key, value) => (*key, *value),
            kind if kind.is_dyn() => (Type::Dyn, Type::Dyn),
            kind @ Type::Any(_) => {
                self.substitutions.unify_all(&[(Type::Dyn, kind)]);
                (Type::Dyn, Type::Dyn)
            }
            kind => {
                let text = format!(
                    "expression of type '{kind}' cannot be range of a comprehension (must be list, map, or dynamic)"
                );
                (self.report(loops.iter_range.id, text), Type::Error)
            }
        };
        let inside = self.variables.len();
        self.variables.push((&loops.iter_var, first));
        if let Some(name) = &loops.iter_var2 {
            self.variables.push((name, second));
        }
        let condition = self.check(&loops.loop_cond);
        self.expect(loops.loop_cond.id, &Type::Bool, &condition);
        let step = self.check(&loops.loop_step);
        self.expect(loops.loop_step.id, &sum, &step);
        self.variables.truncate(inside);
        let result = self.check(&loops.result);
        self.variables.truncate(outside);
        self.substitutions.resolve(&result)
    }
}

fn literal(value: &LiteralValue) -> Type {
    match value {
        LiteralValue::Boolean(_) => Type::Bool,
        LiteralValue::Bytes(_) => Type::Bytes,
        LiteralValue::Double(_) => Type::Double,
        LiteralValue::Int(_) => Type::Int,
        LiteralValue::Null => Type::Null,
        LiteralValue::String(_) => Type::String,
        LiteralValue::UInt(_) => Type::Uint,
    }
}

/// Instantiates a declared type with this call's type parameters, numbered from `first`.
fn instantiate(kind: &Type, first: usize) -> Type {
    let inner = |of: &Type| Box::new(instantiate(of, first));
    match kind {
        Type::Any(letter) => Type::Any(first + letter),
        Type::List(of) => Type::List(inner(of)),
        Type::Optional(of) => Type::Optional(inner(of)),
        Type::Map(key, value) => Type::Map(inner(key), inner(value)),
        other => other.clone(),
    }
}
