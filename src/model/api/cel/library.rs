//! Kubernetes' CEL libraries. The function signatures are in `functions.txt`.

pub mod authorization;
mod formats;
mod lists;
mod net;
mod opaque;
mod pairs;
pub(super) mod quantities;
pub(super) mod regexes;
mod result;
mod urls;
pub(super) mod versions;

use std::sync::{Arc, LazyLock};

use cel::{
    Context, Env,
    common::{
        ast::{CallExpr, Expr, IdedExpr, LiteralValue},
        types::{DYN_TYPE, INT_TYPE},
    },
    extensions,
};

use super::budget;
use crate::pattern::Pattern;
use result::Declared;

static ENVIRONMENT: LazyLock<Arc<Env>> = LazyLock::new(|| {
    let mut environment = Env::default().with_stdlib();
    environment.set_error_on_duplicate_map_keys(false);
    // Fails only on a duplicate declaration. The tests call every function.
    let _ = declare(&mut environment);
    Arc::new(environment)
});

/// The environment of all expressions.
pub(super) fn environment() -> Arc<Env> {
    ENVIRONMENT.clone()
}

/// Whether `text` is a valid literal for `matches`, `duration` or `timestamp`; `true` for other functions.
pub(super) fn accepts_literal(function: &str, text: &str) -> bool {
    let read = match function {
        "matches" => return Pattern::is_well_formed(text),
        "duration" | "timestamp" => {
            let argument =
                IdedExpr { id: 1, expr: Expr::Literal(LiteralValue::String(text.to_owned().into())) };
            CallExpr { func_name: function.to_owned(), target: None, args: vec![argument] }
        }
        _ => return true,
    };
    let context = Context::with_env(environment());
    cel::Value::resolve(&IdedExpr { id: 0, expr: Expr::Call(read) }, &context).is_ok()
}

fn declare(environment: &mut Env) -> Declared {
    environment.add_overload(budget::COST, "cost", vec![DYN_TYPE, INT_TYPE], budget::charge_value)?;
    environment.add_extension(extensions::strings)?;
    environment.add_extension(extensions::lists)?;
    for library in [
        authorization::declare,
        formats::declare,
        lists::declare,
        net::declare,
        pairs::declare,
        quantities::declare,
        regexes::declare,
        urls::declare,
        versions::declare,
    ] {
        library(environment)?;
    }
    Ok(())
}
