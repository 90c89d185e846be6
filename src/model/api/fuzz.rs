//! Fuzz targets for protobuf, patches, CEL and string formats.

use serde_json::{Value, json};
use support::fuzz;

use crate::cel::types::{Field, Type};
use crate::cel::{Program, values};
use crate::codec::{depth, protobuf};
use crate::patch::managed::{self, WritableFields, Writer};
use crate::{Object, Schema, format, patch};

/// A pod with each kind of list, and with a time, a quantity, an inline message and an IntOrString.
fn pod() -> Value {
    let container = json!({
        "name": "a", "args": ["x"], "env": [{"name": "A", "value": "1"}, {"name": "B"}],
        "ports": [{"containerPort": 80, "protocol": "TCP"}],
        "resources": {"limits": {"cpu": "500m"}}, "livenessProbe": {"httpGet": {"port": 80}},
    });
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {
            "name": "p", "creationTimestamp": "2026-01-01T00:00:00Z", "labels": {"a": "b"}, "finalizers": ["a", "b"],
        },
        "spec": {"containers": [container, {"name": "b"}], "volumes": [{"name": "v", "emptyDir": {}}]},
    })
}

/// Objects that have all types with a special encoding.
fn objects() -> [Value; 6] {
    let schema = json!({
        "type": "object", "maximum": 1.5, "default": {"a": [1]}, "additionalProperties": true,
        "dependencies": {"a": ["b"]}, "properties": {"a": {"items": {"type": "string"}}, "b": {"items": [{}]}},
    });
    let versions =
        json!([{"name": "v1", "schema": {"openAPIV3Schema": schema}, "subresources": {"status": {}}}]);
    [
        pod(),
        json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "spec": {"versions": versions}}),
        json!({"apiVersion": "v1", "kind": "Secret", "data": {"a": "AAH/"}, "immutable": true}),
        json!({"apiVersion": "v1", "kind": "Event", "eventTime": "2026-01-01T00:00:00.000001Z", "count": -1}),
        json!({"apiVersion": "apps/v1", "kind": "ControllerRevision", "data": {"a": "é\n"}, "revision": 1}),
        json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": {"extra": {"a": ["b"]}}}),
    ]
}

#[test]
fn fuzz_protobuf() {
    fuzz::bytes(objects().map(|object| protobuf::write(&object).unwrap()), |input| {
        match protobuf::read(input) {
            Ok(object) if depth::check_storable(&object).is_err() => {}
            Ok(object) => {
                // The store keeps JSON, and other clients get protobuf.
                let stored = Object::from_slice(&object.to_bytes()).unwrap().into_value();
                if let Some(encoded) = protobuf::write(&stored) {
                    assert!(protobuf::read(&encoded).is_ok(), "{stored}");
                }
            }
            Err(status) => assert_eq!(status.code(), 400),
        }
    });
}

#[test]
fn fuzz_patches() {
    const SEEDS: [&str; 8] = [
        r#"[{"op":"add","path":"/spec/containers/-","value":{"a~/":1}},{"op":"remove","path":"/spec/containers/2/a~0~1"}]"#,
        r#"[{"op":"copy","from":"/spec","path":"/spec/a"},{"op":"move","from":"/spec/volumes/0","path":"/b"}]"#,
        r#"[{"op":"test","path":"/metadata/finalizers/-1","value":"b"},{"op":"replace","path":"","value":{}}]"#,
        r#"{"metadata":{"labels":{"a":null},"$deleteFromPrimitiveList/finalizers":["a"],"finalizers":["c"]}}"#,
        r#"{"spec":{"$setElementOrder/containers":[{"name":"c"},{"name":"a"}],"containers":[{"name":"c"}]}}"#,
        r#"{"spec":{"containers":[{"name":"b","$patch":"delete"},{"name":"a","env":[{"$patch":"replace"}]}]}}"#,
        r#"{"spec":{"volumes":[{"name":"v","$retainKeys":["name","nfs"],"nfs":{"$patch":"replace"}}]}}"#,
        r#"{"metadata":{"$setElementOrder/finalizers":["b","a"]},"spec":{"$patch":"delete"}}"#,
    ];
    fuzz::bytes(SEEDS, |input| {
        let Ok(change) = serde_json::from_slice::<Value>(input) else { return };
        let _ = patch::json(pod(), &change);
        let _ = patch::strategic(pod(), &change, Schema::builtin("", "v1", "Pod").as_deref());
        if let Ok(merged) = patch::merge(pod(), &change) {
            assert_eq!(patch::merge(merged.clone(), &change).unwrap(), merged);
        }
    });
}

/// The input is used as a configuration, and as an update, which may set the managed fields.
#[test]
fn fuzz_apply() {
    fn writer(manager: &str) -> Writer<'_> {
        Writer { manager, version: "v1", subresource: "", reach: WritableFields::All }
    }
    fn apply(live: Option<&Object>, config: &Object, manager: &str, force: bool) -> crate::Result<Object> {
        managed::apply(Schema::builtin("", "v1", "Pod").as_deref(), live, config, &writer(manager), force)
    }
    fn config() -> Object {
        Object::try_from(pod()).unwrap()
    }
    static LIVE: std::sync::LazyLock<Object> =
        std::sync::LazyLock::new(|| apply(None, &config(), "a", false).unwrap());
    fuzz::bytes([config().to_bytes(), LIVE.to_bytes()], |input| {
        let Ok(mut object) = Object::from_slice(input) else { return };
        if let Ok(forced) = apply(Some(&LIVE), &object, "b", true) {
            apply(Some(&forced), &object, "b", false).expect("a forced apply leaves no conflict");
        }
        managed::update(Schema::builtin("", "v1", "Pod").as_deref(), Some(&LIVE), &mut object, &writer("b"));
        let _ = apply(Some(&object), &config(), "a", false);
    });
}

#[test]
fn fuzz_cel() {
    const SEEDS: [&str; 6] = [
        "self.spec.containers.all(c, has(c.name) && c.?args.orValue([]).exists(i, a, a.size() > i))",
        "timestamp(self.metadata.creationTimestamp) + duration('1h') - timestamp(0) > duration('-1.5s')",
        "timestamp('9999-12-31T23:59:59Z').getHours('+01:00') + duration('1ms').getSeconds()",
        "[1, 2].map(x, -x * 3 / 2 % 5)[0] < int(1.5) ? {'a': 1u} : {string(b'\\x00'): uint('2')}",
        "'%.2f %d %s %x %e'.format([1.0, 2, ['é'], 'a', 1.0]).substring(1, 3).replace('a', r'\\', -1)",
        "'aé\\u00e9'.lastIndexOf('é', 2) + 'aé'.indexOf('', 1) + size('aé'.charAt(1).split('', 2))",
    ];
    let recorded =
        include_str!("cel/testdata/expressions.txt").lines().filter_map(|line| line.split_once(" => "));
    fuzz::text(recorded.map(|(expression, _)| expression).chain(SEEDS), |text| {
        match Program::typed(text, &[("self", Type::Dyn)], Some(&Field::sized(Type::Dyn, 1000, 2))) {
            Ok(program) => {
                let result = program.run(&[("self", values::plain(&pod()).as_ref())], &mut 10_000);
                let _ = result.map(|value| value.json().is_ok());
            }
            Err(message) => assert!(message.starts_with("ERROR: "), "{message}"),
        }
    });
}

/// The input is the name of a format and a value.
#[test]
fn fuzz_formats() {
    let seeds = "duration -1h30.5µs,duration 3 days,byte YWJjZA==,cidr 10.0.0.0/8,date 2026-01-01,email A <a@b.c>,\
                 date-time 2026-01-01T00:00:00.5+01:00,hexcolor #fff,hostname a.example,ipv4 10.0.0.1,uri a://b/c,\
                 mac 01:02:03:04:05:06,ssn 111-11-1111,uuid4 00000000-0000-4000-8000-000000000000";
    fuzz::text(seeds.split(','), |input| {
        let Some((name, text)) = input.split_once(' ') else { return };
        assert!(format::is_valid(name, text) || format::is_known(name));
        assert!(format::nanoseconds(text).is_none_or(|sum| sum >= 0 || text.starts_with('-')));
    });
}
