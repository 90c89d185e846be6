//! Cost limits of validation rules (`x-kubernetes-validations`), as in Kubernetes.

use meta::field::{FieldError, Path};

/// Limit for one expression.
const MAX_RULE_COST: u64 = 10_000_000;
/// Limit for all expressions of a schema.
const MAX_SCHEMA_COST: u64 = 100_000_000;
/// When the whole schema exceeds its limit, this many of the most expensive expressions are reported.
const MAX_REPORTED: usize = 4;

/// Estimated costs of all expressions.
#[derive(Default)]
pub(super) struct Costs(Vec<Cost>);

struct Cost {
    /// `rule` or `messageExpression`.
    word: &'static str,
    path: Path,
    most: u64,
}

impl Costs {
    /// Records `most`, the worst-case cost of the expression in the field `word` of the rule at `path`.
    pub(super) fn add(&mut self, word: &'static str, path: &Path, most: u64) {
        self.0.push(Cost { word, path: path.child(word), most });
    }

    /// Errors of expressions, and of the schema at `path`, that exceed their limits.
    pub(super) fn errors(mut self, path: &Path) -> Vec<FieldError> {
        let single = self.0.iter().filter(|cost| cost.most > MAX_RULE_COST).map(|cost| {
            FieldError::forbidden(
                &cost.path,
                exceeds(&format!("estimated {} cost", cost.word), cost.most, MAX_RULE_COST),
            )
        });
        let mut errors: Vec<_> = single.collect();
        let total = self.0.iter().fold(0, |sum: u64, cost| sum.saturating_add(cost.most));
        if total > MAX_SCHEMA_COST {
            self.0.retain(|cost| cost.most >= MAX_SCHEMA_COST / 100);
            self.0.sort_by_key(|cost| std::cmp::Reverse(cost.most));
            let why =
                "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
            errors
                .extend(self.0.iter().take(MAX_REPORTED).map(|cost| FieldError::forbidden(&cost.path, why)));
            let what = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
            errors.push(FieldError::forbidden(path, exceeds(what, total, MAX_SCHEMA_COST)));
        }
        errors
    }
}

fn exceeds(what: &str, cost: u64, limit: u64) -> String {
    let factor = match cost as f64 / limit as f64 {
        factor if factor > 100.0 => "more than 100x".to_owned(),
        factor if factor < 1.5 => format!("{factor:.6}x"),
        factor => format!("{factor:.1}x"),
    };
    format!(
        "{what} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, and \
         maxLength where arrays, maps, and strings are declared)"
    )
}
