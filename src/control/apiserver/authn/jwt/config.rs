//! The AuthenticationConfiguration, from its file or from the --oidc flags.

use serve::config_file::{FileError, FileKind};
use std::{collections::BTreeSet, path::Path};

use api::cel::Program;
use http::Uri;
use serde::Deserialize;

use super::{
    claims::{Mapping, Rule, Source},
    issuer::{Anonymous, Issuer, Loaded},
    keys::KeySet,
    signature::ALGORITHMS,
};
use crate::flags::{Flags, oidc::OidcFlags};

const FILE: FileKind = FileKind {
    flag: "authentication-config",
    versions: &["apiserver.config.k8s.io/v1", "apiserver.config.k8s.io/v1beta1"],
    name: "AuthenticationConfiguration",
};

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Configuration {
    jwt: Vec<Jwt>,
    anonymous: Option<Anonymous>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Jwt {
    issuer: Url,
    claim_validation_rules: Vec<ClaimRule>,
    claim_mappings: Mappings,
    user_validation_rules: Vec<UserRule>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Url {
    url: String,
    #[serde(rename = "discoveryURL")]
    discovery_url: Option<String>,
    certificate_authority: String,
    audiences: Vec<String>,
    audience_match_policy: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct ClaimRule {
    claim: String,
    required_value: String,
    expression: String,
    message: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct UserRule {
    expression: String,
    message: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Mappings {
    username: Attribute,
    groups: Attribute,
    uid: Attribute,
    extra: Vec<Extra>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Attribute {
    claim: String,
    prefix: Option<String>,
    expression: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Extra {
    key: String,
    value_expression: String,
}

/// Reads the configuration file. `own` are the issuers of service-account tokens.
pub(super) fn load(path: &Path, own: &[String]) -> Result<Loaded, FileError> {
    FILE.load(path, |text| read(text, own))
}

fn read(text: &str, own: &[String]) -> Result<Loaded, String> {
    let found: Configuration = FILE.parse(text)?;
    let mut seen: BTreeSet<String> = own.iter().cloned().collect();
    let mut issuers = Vec::new();
    for (index, jwt) in found.jwt.into_iter().enumerate() {
        if !seen.insert(jwt.issuer.url.clone()) {
            return Err(format!("jwt[{index}].issuer.url: {:?} is taken by another issuer", jwt.issuer.url));
        }
        issuers.push(issuer(jwt, &ALGORITHMS).map_err(|why| format!("jwt[{index}].{why}"))?);
    }
    Ok(Loaded { issuers, anonymous: found.anonymous })
}

/// The issuer of the --oidc flags, if there is one.
pub(super) fn from_flags(flags: &Flags) -> Result<Option<Issuer>, String> {
    let own = &flags.service_account_issuer;
    let flags: &OidcFlags = &flags.oidc;
    let Some((url, client)) = flags.oidc_issuer_url.clone().zip(flags.oidc_client_id.clone()) else {
        return Ok(None);
    };
    if own.contains(&url) {
        return Err(format!("--oidc-issuer-url: {url:?} is the issuer of service-account tokens"));
    }
    let authority = match &flags.oidc_ca_file {
        Some(path) => std::fs::read_to_string(path)
            .map_err(|error| format!("--oidc-ca-file: cannot read {}: {error}", path.display()))?,
        None => String::new(),
    };
    let claim = &flags.oidc_username_claim;
    let prefix = match flags.oidc_username_prefix.as_deref().filter(|prefix| !prefix.is_empty()) {
        Some("-") => String::new(),
        Some(prefix) => prefix.to_owned(),
        None if claim == "email" => String::new(),
        None => format!("{url}#"),
    };
    let attribute = |claim: &str, prefix: &str| Attribute {
        claim: claim.into(),
        prefix: Some(prefix.into()),
        expression: String::new(),
    };
    let groups = flags.oidc_groups_claim.as_deref();
    let mut rules = Vec::new();
    for pair in &flags.oidc_required_claim {
        let (claim, value) = pair
            .split_once('=')
            .ok_or_else(|| format!("--oidc-required-claim: {pair:?} is invalid, expected key=value"))?;
        rules.push(ClaimRule { claim: claim.into(), required_value: value.into(), ..ClaimRule::default() });
    }
    let jwt = Jwt {
        issuer: Url { url, audiences: vec![client], certificate_authority: authority, ..Url::default() },
        claim_validation_rules: rules,
        claim_mappings: Mappings {
            username: attribute(claim, &prefix),
            groups: groups.map(|claim| attribute(claim, &flags.oidc_groups_prefix)).unwrap_or_default(),
            ..Mappings::default()
        },
        user_validation_rules: Vec::new(),
    };
    let algorithm = |name: &String| {
        let known = ALGORITHMS.into_iter().find(|known| known == name);
        known.ok_or_else(|| {
            format!("--oidc-signing-algs: {name:?} is not supported, expected [{}]", ALGORITHMS.join(", "))
        })
    };
    let algorithms: Result<Vec<_>, _> = flags.oidc_signing_algs.iter().map(algorithm).collect();
    issuer(jwt, &algorithms?).map(Some).map_err(|why| format!("--oidc flags: {why}"))
}

fn issuer(jwt: Jwt, algorithms: &[&'static str]) -> Result<Issuer, String> {
    let Jwt { issuer: from, claim_mappings: mappings, .. } = jwt;
    check_url(&from.url).map_err(|why| format!("issuer.url: {why}"))?;
    if let Some(url) = &from.discovery_url {
        check_url(url).map_err(|why| format!("issuer.discoveryURL: {why}"))?;
    }
    if from.audiences.is_empty() || from.audiences.iter().any(String::is_empty) {
        return Err("issuer.audiences: at least one audience is required, and none may be empty".into());
    }
    match (from.audience_match_policy.as_str(), from.audiences.len()) {
        ("MatchAny", _) | ("", 1) => {}
        (policy, _) => {
            return Err(format!(
                "issuer.audienceMatchPolicy: {policy:?} is invalid, expected MatchAny for several audiences"
            ));
        }
    }
    check_email(&mappings, &jwt.claim_validation_rules)?;
    let username = source("username", mappings.username, true)?;
    let username = username.ok_or("claimMappings.username: claim or expression is required")?;
    let mut extra = Vec::new();
    for Extra { key, value_expression } in mappings.extra {
        let at = format!("claimMappings.extra[{key:?}]");
        check_key(&key).map_err(|why| format!("{at}: {why}"))?;
        extra.push((key, compile(&value_expression, "claims").map_err(|why| format!("{at}: {why}"))?));
    }
    let (mut required, mut claims) = (Vec::new(), Vec::new());
    for (index, one) in jwt.claim_validation_rules.into_iter().enumerate() {
        let at = |why: String| format!("claimValidationRules[{index}]: {why}");
        match (one.claim.is_empty(), one.expression.is_empty()) {
            (false, true) if one.message.is_empty() => required.push((one.claim, one.required_value)),
            (true, false) if one.required_value.is_empty() => {
                claims.push(rule(&one.expression, one.message, "claims").map_err(at)?)
            }
            _ => {
                return Err(at(
                    "either claim and requiredValue or expression and message are required".into()
                ));
            }
        }
    }
    let mut user = Vec::new();
    for (index, one) in jwt.user_validation_rules.into_iter().enumerate() {
        let at = |why: String| format!("userValidationRules[{index}]: {why}");
        user.push(rule(&one.expression, one.message, "user").map_err(at)?);
    }
    let mapping = Mapping {
        username,
        groups: source("groups", mappings.groups, true)?,
        uid: source("uid", mappings.uid, false)?,
        extra,
        required,
        claims,
        user,
    };
    let keys = KeySet::new(from.url, from.discovery_url, &from.certificate_authority);
    let keys = keys.map_err(|why| format!("issuer.certificateAuthority: {why}"))?.into();
    Ok(Issuer { keys, audiences: from.audiences, algorithms: algorithms.to_vec(), mapping })
}

/// Parses the mapping of one user attribute; `None` if the attribute is not mapped. If `prefixed` is set, a
/// mapping from a claim must specify `prefix`, which may be empty.
fn source(name: &str, from: Attribute, prefixed: bool) -> Result<Option<Source>, String> {
    let at = |why: &str| format!("claimMappings.{name}: {why}");
    match (from.claim.is_empty(), from.expression.is_empty(), from.prefix) {
        (true, true, None) => Ok(None),
        (true, false, None) => {
            compile(&from.expression, "claims").map(Source::Expression).map(Some).map_err(|why| at(&why))
        }
        (false, true, prefix) if prefix.is_some() == prefixed => {
            Ok(Some(Source::Claim { name: from.claim, prefix: prefix.unwrap_or_default() }))
        }
        (false, true, None) => Err(at("prefix is required when claim is set; it can be an empty string")),
        (false, true, Some(_)) => Err(at("prefix is not allowed")),
        _ => Err(at("expression can't be set together with claim or prefix, nor prefix without claim")),
    }
}

fn rule(expression: &str, message: String, variable: &str) -> Result<Rule, String> {
    let program = compile(expression, variable)?;
    Ok(Rule { program, message: if message.is_empty() { expression.to_owned() } else { message } })
}

fn compile(expression: &str, variable: &str) -> Result<Program, String> {
    if expression.trim().is_empty() {
        Err("expression is required".into())
    } else {
        Program::compile(expression, &[variable])
    }
}

fn check_url(url: &str) -> Result<(), String> {
    let uri: Uri = url.parse().map_err(|error| format!("{url:?}: {error}"))?;
    let is_plain = !url.contains(['?', '#', '@']) && uri.host().is_some_and(|host| !host.is_empty());
    if uri.scheme_str() == Some("https") && is_plain {
        Ok(())
    } else {
        Err(format!("{url:?} is invalid, expected https://HOST/PATH without user, query and fragment"))
    }
}

/// Requires a check of `email_verified` if the user name uses `claims.email`, because users can often set any
/// address in their profile.
fn check_email(mappings: &Mappings, rules: &[ClaimRule]) -> Result<(), String> {
    // Matches `claims.email`, `claims.?email` and `claims["email"]`, with any whitespace.
    let names_email = |text: &str| {
        let text =
            text.replace(|c: char| c.is_whitespace() || "?()".contains(c), "").replace(['"', '\''], ".");
        let text = text.replace("[.", ".");
        let mut found = text.match_indices("claims.email").map(|(at, found)| &text[at + found.len()..]);
        found.any(|rest| !rest.starts_with(|next: char| next.is_alphanumeric() || next == '_'))
    };
    let username = &mappings.username.expression;
    let others = mappings.extra.iter().map(|extra| &extra.value_expression);
    let mut all = others.chain(rules.iter().map(|rule| &rule.expression)).chain([username]);
    if names_email(username) && !all.any(|text| text.contains("email_verified")) {
        Err("claimMappings.username.expression: claims.email_verified must be used here, in \
             claimMappings.extra[*].valueExpression or in claimValidationRules[*].expression when claims.email \
             is used"
    .into())
    } else {
        Ok(())
    }
}

/// Keys of `extra` must be `DOMAIN/PATH`, and the Kubernetes domains are reserved.
fn check_key(key: &str) -> Result<(), String> {
    let Some((domain, path)) =
        key.split_once('/').filter(|(domain, path)| !domain.is_empty() && !path.is_empty())
    else {
        return Err("key must be a domain-prefixed path (such as \"acme.io/foo\")".into());
    };
    let is_reserved = ["kubernetes.io", "k8s.io"]
        .iter()
        .any(|kept| domain == *kept || domain.strip_suffix(kept).is_some_and(|rest| rest.ends_with('.')));
    match (key.to_lowercase() == key, is_reserved) {
        (false, _) => Err(format!("key must be lowercase, both {path:?} and its domain")),
        (true, true) => Err(format!("{domain} and its subdomains are reserved for Kubernetes' use")),
        (true, false) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const HEAD: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\n";

    fn one(rest: &str) -> Result<Loaded, String> {
        let jwt = format!("jwt:\n- issuer: {{url: 'https://a.test', audiences: [a]}}\n{rest}");
        read(&(HEAD.to_owned() + &jwt), &[])
    }

    #[test]
    fn claims_are_mapped_to_users() {
        let check = |rest: &str, claims: Value, expect: Result<Value, &str>| {
            let loaded = one(rest).unwrap();
            let user = loaded.issuers[0].mapping.user(&claims);
            let user = user.map(|user| json!([user.name, user.uid, user.groups, user.extra]));
            assert_eq!(user.as_ref().map_err(String::as_str), expect.as_ref().map_err(|why| *why), "{rest}");
        };
        let plain =
            "  claimMappings: {username: {claim: sub, prefix: 'a:'}, groups: {claim: groups, prefix: 'g:'}}";
        let all = "system:authenticated";
        check(
            plain,
            json!({"sub": "jane", "groups": ["x", ""]}),
            Ok(json!(["a:jane", "", ["g:x", all], {}])),
        );
        check(plain, json!({"sub": "jane", "groups": "x"}), Ok(json!(["a:jane", "", ["g:x", all], {}])));
        check(plain, json!({"sub": "jane"}), Ok(json!(["a:jane", "", [all], {}])));
        check(
            plain,
            json!({"sub": "jane", "groups": 1}),
            Err("groups: it is neither a string nor a list of strings"),
        );
        check(plain, json!({}), Err("username: claim sub not present in ID token"));
        check(plain, json!({"sub": ""}), Err("username: it is empty"));
        let email = "  claimMappings: {username: {claim: email, prefix: ''}}";
        check(email, json!({"email": "j@a.test"}), Ok(json!(["j@a.test", "", [all], {}])));
        check(email, json!({"email": "j@a.test", "email_verified": false}), Err("email not verified"));
        let rich = "  claimMappings:
    username: {expression: \"claims.sub + '@' + claims.realm.name\"}
    groups: {expression: \"claims.roles.filter(r, r.startsWith('k8s-'))\"}
    uid: {claim: id}
    extra: [{key: a.test/team, valueExpression: \"claims.?team.orValue('')\"}]
  claimValidationRules:
  - {claim: hd, requiredValue: a.test}
  - {expression: \"claims.exp - claims.nbf <= 3600\", message: too long}
  userValidationRules:
  - {expression: \"!user.username.startsWith('system:')\", message: reserved}";
        let mut jane = json!({"sub": "jane", "realm": {"name": "a"}, "roles": ["k8s-dev", "other"], "id": "7", "team": "red",
            "hd": "a.test", "exp": 4000, "nbf": 1000});
        check(rich, jane.clone(), Ok(json!(["jane@a", "7", ["k8s-dev", all], {"a.test/team": ["red"]}])));
        jane["sub"] = "system:x".into();
        check(rich, jane.clone(), Err("validation expression failed: reserved"));
        jane["exp"] = 9000.into();
        check(rich, jane.clone(), Err("validation expression failed: too long"));
        jane["hd"] = "b.test".into();
        check(rich, jane, Err("required claim hd value does not match"));
    }

    #[test]
    fn wrong_configurations_are_refused() {
        let check = |rest: &str, expect: &str| {
            let why = one(rest).map(drop).unwrap_err();
            assert!(why.contains(expect), "{rest}: {why}");
        };
        let username = "  claimMappings: {username: {claim: sub, prefix: ''}}\n";
        let with = |rest: &str| format!("{username}{rest}");
        check("", "jwt[0].claimMappings.username: claim or expression is required");
        check("  claimMappings: {username: {claim: sub}}", "prefix is required");
        check(
            "  claimMappings: {username: {expression: 'claims.email'}}",
            "claims.email_verified must be used",
        );
        check("  claimMappings: {username: {expression: 'claims.('}}", "claimMappings.username: ERROR");
        check(
            &with("  claimValidationRules: [{claim: a, expression: b}]"),
            "claimValidationRules[0]: either",
        );
        check(&with("  userValidationRules: [{}]"), "userValidationRules[0]: expression is required");
        check(&with("  nonsense: 1"), "unknown field `nonsense`");
        check(
            &with("- issuer: {url: 'https://a.test', audiences: [a]}"),
            "jwt[1].issuer.url: \"https://a.test\" is taken",
        );
        check(&with("- issuer: {url: 'http://b.test', audiences: [a]}"), "expected https://HOST/PATH");
        check(&with("- issuer: {url: 'https://b.test'}"), "jwt[1].issuer.audiences");
        check(&with("- issuer: {url: 'https://b.test', audiences: [a, b]}"), "expected MatchAny");
        let extra = |key: &str| {
            let extra = format!("extra: [{{key: '{key}', valueExpression: \"'a'\"}}]");
            format!("  claimMappings: {{username: {{claim: sub, prefix: ''}}, {extra}}}")
        };
        check(&extra("team"), "domain-prefixed path");
        check(&extra("x.k8s.io/team"), "reserved");
        let own = "jwt: [{issuer: {url: 'https://a.test', audiences: [a]}}]";
        assert!(
            read(&(HEAD.to_owned() + own), &["https://a.test".into()])
                .is_err_and(|why| why.contains("taken"))
        );
    }

    #[test]
    fn anonymous_access_can_be_limited_to_paths() {
        let anonymous =
            read(&(HEAD.to_owned() + "anonymous: {enabled: true, conditions: [{path: /livez}]}"), &[]);
        let anonymous = anonymous.unwrap().anonymous.unwrap();
        assert!(anonymous.allows("/livez") && !anonymous.allows("/api"));
        assert!(
            Anonymous::for_all_paths(true).allows("/api")
                && !Anonymous::for_all_paths(false).allows("/livez")
        );
    }
}
