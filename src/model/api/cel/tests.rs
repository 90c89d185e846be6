//! Tests that expressions evaluate as they do in Kubernetes.

use std::sync::Arc;

use serde_json::json;

use super::*;

#[test]
fn expressions() {
    let object = json!({"metadata": {"name": "web", "labels": {"a": "b"}}, "spec": {"replicas": 3, "ports": [80, 443]}});
    let check = |expression: &str, expect: Result<bool, &str>| {
        let program = Program::compile(expression, &["object", "request"]);
        let found =
            program.and_then(|program| program.holds(&[("object", &object), ("request", &json!({}))]));
        match expect {
            Ok(expect) => assert_eq!(found, Ok(expect), "{expression}"),
            Err(part) => {
                let error = found.expect_err(expression);
                assert!(error.contains(part), "{expression}: {error}");
            }
        }
    };
    check("object.metadata.name != 'skip-me'", Ok(true));
    check("object.spec.replicas > 3", Ok(false));
    check("has(object.metadata.labels) && object.metadata.labels['a'].startsWith('b')", Ok(true));
    check("object.spec.ports.exists(port, port == 443)", Ok(true));
    check("!has(object.status)", Ok(true));
    check("sets.equivalent(['a', 'b', 'a'], ['b', 'a'])", Ok(true));
    check("sets.contains(['a'], ['a', 'b'])", Ok(false));
    check("sets.intersects(['api', 'web'], [object.metadata.name])", Ok(true));
    check("sets.intersects(object.spec.ports, ['80'])", Ok(false));
    check("object.metadata.missing == 'x'", Err("no such key: missing"));
    check("object.spec.replicas", Err("expected a bool"));
    check("... [] bad expression", Err("ERROR"));
    check(
        "authorizer.group('').resource('pods').check('get').allowed()",
        Err("undeclared reference to 'authorizer'"),
    );
    check("other.a == 1", Err("undeclared reference to 'other'"));
    check(&"(".repeat(9_000), Err("ERROR"));
    check(&"!".repeat(9_000), Err("ERROR"));
    check(&"-".repeat(9_000), Err("ERROR"));
    check(&format!("1{} == 1", "+1".repeat(200)), Ok(false));
    check(&format!("1{} == 1", "+1".repeat(4_000)), Err("recursion limit exceeded: 250"));
    check(&"1".repeat(100_001), Err("size exceeds limit: size: 100001, limit 100000"));
}

#[test]
fn errors_of_syntax_name_the_token() {
    const START: &str = "expecting {'[', '{', '(', '.', '-', '!', 'true', 'false', 'null', NUM_FLOAT, NUM_INT, NUM_UINT, \
                         STRING, BYTES, IDENTIFIER}";
    let check = |expression: &str, expect: &str| {
        let error = Program::compile(expression, &["a"]).unwrap_err();
        assert_eq!(error.lines().next(), Some(format!("ERROR: <input>:{expect} {START}").as_str()));
        assert_eq!(error.matches("ERROR").count(), 1, "{error}");
    };
    check("a >", "1:4: Syntax error: mismatched input '<EOF>'");
    check("a &&\n  == 1", "2:3: Syntax error: extraneous input '=='");
    check("(a + )", "1:6: Syntax error: mismatched input ')'");
    check("'é' + in a", "1:7: Syntax error: extraneous input 'in'");
}

#[test]
fn variables_of_an_expression() {
    let variables = ["object", "params", "request"];
    let program = Program::compile("object.spec.x > params.request[0].object", &variables).unwrap();
    assert_eq!(variables.map(|name| program.uses(name)), [true, true, false]);
}

/// An authorizer that allows everything except delete, and echoes the check in its reason.
#[derive(Debug)]
struct Lenient;

impl authorization::Authority for Lenient {
    fn decide(&self, check: &authorization::Check) -> authorization::Decision {
        let error = if check.verb == "fail" { "it is down" } else { "" }.to_owned();
        let allowed = check.verb != "delete" && error.is_empty();
        authorization::Decision { allowed, reason: format!("{check:?}"), error }
    }
}

#[test]
fn checks_of_permissions() {
    let authority: Arc<dyn authorization::Authority> = Arc::new(Lenient);
    let pods = authorization::Check { resource: "pods".into(), ..authorization::Check::default() };
    let [authorizer, request] = authorization::variables(&authority, pods);
    let names = [authorization::AUTHORIZER, authorization::REQUEST_RESOURCE];
    let check = |expression: &str, expect: Result<bool, &str>| {
        let found = Program::compile(expression, &names)
            .and_then(|program| program.holds(&[(names[0], &authorizer), (names[1], &request)]));
        match expect {
            Ok(expect) => assert_eq!(found, Ok(expect), "{expression}"),
            Err(part) => {
                let error = found.expect_err(expression);
                assert!(error.contains(part), "{expression}: {error}");
            }
        }
    };
    check("authorizer.path('/healthz').check('get').allowed()", Ok(true));
    check("authorizer.group('').resource('pods').check('delete').allowed()", Ok(false));
    let full = "authorizer.serviceAccount('a', 'b').group('apps').resource('deployments').subresource('status')\
                .namespace('x').name('y').fieldSelector('f=1').labelSelector('l=2').check('update').reason()";
    let account = "(\\\"a\\\", \\\"b\\\")";
    for word in [account, "update", "apps", "deployments", "status", "x", "y", "f=1", "l=2"] {
        check(&format!("{full}.contains(\"{word}\")"), Ok(true));
    }
    check("authorizer.requestResource.check('custom').reason().contains('pods')", Ok(true));
    let failed = "authorizer.requestResource.check('fail')";
    check(&format!("{failed}.errored() && {failed}.error() == 'it is down'"), Ok(true));
    check("authorizer.requestResource.check('get').errored()", Ok(false));
    check("authorizer.path('').check('get').allowed()", Err("path must not be empty"));
    check(
        "authorizer.serviceAccount('a', 'b:c').path('/').check('get').allowed()",
        Err("not a valid service account"),
    );
    check("authorizer.path('/').allowed()", Err("no matching overload for 'allowed'"));
    check("authorizer.nonsense == 1", Err("does not support field selection"));
    let third = "[1, 2, 3].all(n, authorizer.requestResource.check('get').allowed())";
    check(third, Err("cost limit exceeded"));
    assert!(Program::compile("authorizer.path('/').check('get').allowed()", &["object"]).is_err());
}

/// Compares with results recorded from Kubernetes' own libraries in `testdata/expressions.txt`.
#[test]
fn libraries() {
    let mut wrong = Vec::new();
    for line in include_str!("testdata/expressions.txt").lines().skip(2) {
        let (expression, expect) = line.split_once(" => ").unwrap();
        let found = match Program::compile(expression, &[]).and_then(|program| program.holds(&[])) {
            Ok(holds) => holds.to_string(),
            Err(why) => why.replace('\n', "\\n"),
        };
        if found != expect {
            wrong.push(format!("{line}\n  found {found}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Loops are charged per iteration, and functions by the size of their input.
#[test]
fn evaluation_stops_at_the_cost_limit() {
    let run = |expression: &str, size: i64| {
        let list = json!((0..size).collect::<Vec<_>>());
        let program = Program::compile(expression, &["self"]).unwrap();
        program.run(&[("self", values::plain(&list).as_ref())], &mut 10_000)
    };
    assert_eq!(run("self.all(x, self.exists(y, x == y))", 20), Ok(cel::Value::Bool(true)));
    for expression in [
        "self.all(x, self.exists(y, x == y))",
        "self.map(x, self.map(y, x + y)).size() > 0",
        "self.filter(x, self.filter(y, x > y) != []).size() > 0",
        "self.all(x, self == self)",
        "self.all(i, x, self.all(j, y, x == y || i != j))",
        "self.all(x, self.exists_one(y, x == y))",
        "!self.exists(x, self.all(y, x != y)) || true",
    ] {
        assert_eq!(run(expression, 500), Err(Failure::CostLimit), "{expression}");
    }
}

/// The result of an expression about `self`, and what it cost.
fn priced(expression: &str, own: &Value) -> (Result<cel::Value, Failure>, u64) {
    let (program, mut left) = (Program::compile(expression, &["self"]).unwrap(), PER_CALL_COST_LIMIT);
    let result = program.run(&[("self", values::plain(own).as_ref())], &mut left);
    (result, PER_CALL_COST_LIMIT - left)
}

#[test]
fn patterns_from_values_are_limited_in_every_function() {
    let (deep, quoted) = (json!("(".repeat(30_000)), json!(r"\Q\E".repeat(8_000)));
    for expression in [
        "'a'.matches(self)",
        "matches('a', self)",
        "'a'.find(self) == ''",
        "'a'.findAll(self) != []",
        "'a'.findAll(self, 1) != []",
    ] {
        let error = priced(expression, &deep).0.unwrap_err().to_string();
        assert!(error.starts_with("error parsing regexp: expression nests too deeply"), "{error}");
        assert_eq!(priced(expression, &quoted).0, Ok(true.into()), "{expression}");
    }
}

#[test]
fn an_evaluation_pays_for_each_pattern_from_a_value_once() {
    let heavy = |number: usize| format!(r"{number}\p{{Zl}}{{100}}");
    let none = "!self.exists(p, 'a'.matches(p))";
    let same = json!(vec![heavy(0); 1000]);
    let first = priced(none, &same);
    assert_eq!(first.0, Ok(true.into()));
    assert_eq!(priced(none, &same), first, "what other evaluations have compiled changes no cost");
    assert_eq!(priced(none, &(0..1000).map(heavy).collect()).0, Err(Failure::CostLimit));
    let unknown = json!(vec![r"\p{Foo}"; 10_000]);
    assert_eq!(priced(none, &unknown).0, Err(Failure::CostLimit));
    for literal in ["self.matches(P)", "matches(self, P)", "self.find(P)", "self.findAll(P, 1)"] {
        let (result, cost) = priced(&literal.replace('P', &format!("r'{}'", heavy(0))), &json!("a"));
        assert!(result.is_ok() && cost < 10, "{literal}: {result:?} for {cost}");
    }
}

#[test]
fn a_search_pays_for_text_times_pattern() {
    let own = json!({"text": "a".repeat(100_000), "short": "b".repeat(40), "long": "b".repeat(4_000)});
    assert_eq!(priced("self.text.matches(self.short)", &own).0, Ok(false.into()));
    assert_eq!(priced("self.text.matches(self.long)", &own).0, Err(Failure::CostLimit));
}
