//! Maps a token's claims to a user, and applies the claim and user validation rules.

use api::cel::Program;
use serde_json::{Value, json};

use crate::user::UserInfo;

/// Where an attribute of the user comes from.
#[derive(Debug)]
pub(super) enum Source {
    /// A claim, and the prefix for its value.
    Claim { name: String, prefix: String },
    /// An expression over `claims`.
    Expression(Program),
}

/// An expression that must be true.
#[derive(Debug)]
pub(super) struct Rule {
    pub(super) program: Program,
    /// The error message if the expression is false.
    pub(super) message: String,
}

/// The claim mappings and rules of an issuer.
#[derive(Debug)]
pub(super) struct Mapping {
    pub(super) username: Source,
    pub(super) groups: Option<Source>,
    pub(super) uid: Option<Source>,
    pub(super) extra: Vec<(String, Program)>,
    /// Required claims and their values.
    pub(super) required: Vec<(String, String)>,
    /// Rules over `claims`.
    pub(super) claims: Vec<Rule>,
    /// Rules over `user`.
    pub(super) user: Vec<Rule>,
}

impl Mapping {
    /// Maps verified claims to a user. Fails if a mapping or a validation rule does.
    pub(super) fn user(&self, claims: &Value) -> Result<UserInfo, String> {
        for (name, wanted) in &self.required {
            match claims.get(name) {
                None => return Err(format!("required claim {name} not present in ID token")),
                Some(Value::String(found)) if found == wanted => {}
                Some(_) => return Err(format!("required claim {name} value does not match")),
            }
        }
        check_rules(&self.claims, ("claims", claims))?;
        let name = self.username.text(claims).map_err(|why| format!("username: {why}"))?;
        if name.is_empty() {
            return Err("username: it is empty".into());
        }
        let is_email = matches!(&self.username, Source::Claim { name, .. } if name == "email");
        if is_email && claims.get("email_verified").is_some_and(|verified| verified != true) {
            return Err("email not verified".into());
        }
        let groups = self.groups.as_ref().map_or(Ok(Vec::new()), |source| source.texts(claims));
        let mut user = UserInfo { name, ..UserInfo::default() };
        user.groups = groups.map_err(|why| format!("groups: {why}"))?;
        if let Some(source) = &self.uid {
            user.uid = source.text(claims).map_err(|why| format!("uid: {why}"))?;
        }
        for (key, program) in &self.extra {
            let values = program.evaluate(&[("claims", claims)]).and_then(|value| texts(&value));
            let values = values.map_err(|why| format!("extra {key}: {why}"))?;
            if !values.is_empty() {
                user.extra.insert(key.clone(), values);
            }
        }
        let seen =
            json!({"username": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra});
        check_rules(&self.user, ("user", &seen))?;
        user.mark_authenticated();
        Ok(user)
    }
}

fn check_rules(rules: &[Rule], (name, value): (&str, &Value)) -> Result<(), String> {
    rules.iter().try_for_each(|rule| match rule.program.holds(&[(name, value)]) {
        Ok(true) => Ok(()),
        Ok(false) => Err(format!("validation expression failed: {}", rule.message)),
        Err(why) => Err(format!("validation expression cannot be evaluated: {why}")),
    })
}

impl Source {
    fn value(&self, claims: &Value) -> Result<Value, String> {
        match self {
            Self::Claim { name, .. } => Ok(claims.get(name).cloned().unwrap_or_default()),
            Self::Expression(program) => program.evaluate(&[("claims", claims)]),
        }
    }

    fn prefix(&self) -> &str {
        match self {
            Self::Claim { prefix, .. } => prefix,
            Self::Expression(_) => "",
        }
    }

    fn text(&self, claims: &Value) -> Result<String, String> {
        match (self.value(claims)?, self) {
            (Value::String(text), _) if text.is_empty() => Ok(text),
            (Value::String(text), _) => Ok(format!("{}{text}", self.prefix())),
            (Value::Null, Self::Claim { name, .. }) => Err(format!("claim {name} not present in ID token")),
            _ => Err("it is not a string".into()),
        }
    }

    fn texts(&self, claims: &Value) -> Result<Vec<String>, String> {
        let found = texts(&self.value(claims)?)?;
        Ok(found.into_iter().map(|text| format!("{}{text}", self.prefix())).collect())
    }
}

/// A string or a list of strings as a list, without empty strings.
fn texts(value: &Value) -> Result<Vec<String>, String> {
    let all = match value {
        Value::Null => &[][..],
        Value::Array(all) => all,
        one => std::slice::from_ref(one),
    };
    let texts = all.iter().map(|one| one.as_str().map(str::to_owned));
    let texts: Option<Vec<String>> = texts.collect();
    let texts = texts.ok_or("it is neither a string nor a list of strings")?;
    Ok(texts.into_iter().filter(|text| !text.is_empty()).collect())
}
