//! Property tests: no input causes a panic, and encoded values round-trip.

use api::{
    Object, Schema,
    cel::Program,
    codec::protobuf,
    jsonpath::JsonPath,
    meta::{
        field::Path,
        quantity::Quantity,
        selector::{FieldSelector, LabelSelector},
    },
    patch,
};
use proptest::prelude::{Just, Strategy, any, prop, prop_assert_eq, prop_oneof, proptest};
use proptest::test_runner::{Config, RngSeed};
use serde_json::{Map, Value, json};

/// JSON trees built from the field names of patches and pods.
fn tree() -> impl Strategy<Value = Value> {
    let words = [
        "spec",
        "containers",
        "name",
        "env",
        "ports",
        "containerPort",
        "metadata",
        "labels",
        "finalizers",
        "$patch",
        "$retainKeys",
        "$setElementOrder/containers",
        "$deleteFromPrimitiveList/finalizers",
        "status",
    ];
    let word = prop::sample::select(words.to_vec());
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<i64>().prop_map(Value::from),
        any::<bool>().prop_map(Value::from),
        word.clone().prop_map(Value::from),
        prop::sample::select(vec!["delete", "replace", "merge", "500m", "2026-01-01T00:00:00Z"])
            .prop_map(Value::from),
    ];
    leaf.prop_recursive(5, 60, 4, move |inner| {
        let fields = prop::collection::vec((word.clone(), inner.clone()), 0..4);
        let map = fields.prop_map(|f| {
            Value::Object(f.into_iter().map(|(k, v)| (k.to_owned(), v)).collect::<Map<_, _>>())
        });
        prop_oneof![prop::collection::vec(inner, 0..4).prop_map(Value::from), map]
    })
}

fn pod_schema() -> std::sync::Arc<Schema> {
    Schema::builtin("", "v1", "Pod").expect("pods are built in")
}

proptest! {
    #[test]
    fn quantities(text in "[+-]?[0-9]{0,20}(\\.[0-9]{0,25})?([numkMGTPE]|[KMGTPE]i|[eE][+-]?[0-9]{1,3})?") {
        if let Ok(quantity) = text.parse::<Quantity>() {
            let canonical = quantity.to_string();
            let again: Quantity = canonical.parse().expect("canonical forms parse");
            prop_assert_eq!(again, quantity);
            // A binary quantity that is written without a suffix is read back as a decimal one: 62.5Ki,
            // 64000, 64k.
            let becomes_decimal = text.ends_with('i') && canonical.ends_with("000");
            if !becomes_decimal {
                prop_assert_eq!(again.to_string(), canonical);
            }
            let _ = (quantity.value(), quantity.milli_value(), quantity.add(&again), quantity.sub(&again));
        }
    }

    #[test]
    fn selectors(text in "[a-c!=,<> ()/.\\\\-]{0,12}( (in|notin) )?[a-c(),]{0,6}") {
        if let Ok(selector) = LabelSelector::parse(&text) {
            let again = LabelSelector::parse(&selector.to_string()).expect("what is written can be read");
            prop_assert_eq!(again, selector);
        }
        if let Ok(selector) = FieldSelector::parse(&text) {
            prop_assert_eq!(FieldSelector::parse(&selector.to_string()).ok(), Some(selector));
        }
    }

    #[test]
    fn paths(text in "[a-c.*@?(){}\\[\\]'\"=<0-9\\\\-]{0,16}", value in tree()) {
        if let Ok(path) = JsonPath::parse(&text) {
            path.find(&value);
        }
    }

    #[test]
    fn patches(original in tree(), change in tree()) {
        let schema = pod_schema();
        let (original, change) = (json!({"spec": original}), json!({"spec": change}));
        let _ = patch::strategic(original.clone(), &change, Some(&schema));
        let _ = patch::merge(original.clone(), &change);
        let _ = patch::json(original.clone(), &json!([{"op": "add", "path": "/spec", "value": change}, change]));
    }

    #[test]
    fn objects(value in tree()) {
        let schema = pod_schema();
        let mut value = json!({"metadata": value, "spec": value, "status": value});
        schema.prune(&mut value);
        schema.default(&mut value);
        let _ = (schema.validate(&value, &Path::root()), schema.decode(&value));
        let mut again = value.clone();
        prop_assert_eq!(schema.prune(&mut again), Vec::<String>::new());
        prop_assert_eq!(&again, &value);
        let object = Object::try_from(value).expect("it is an object");
        prop_assert_eq!(Object::from_slice(&object.to_bytes()).ok(), Some(object.clone()));
        for resource in api::Catalog::builtin().iter() {
            api::table::row(resource, &object, api::table::IncludeObject::None, api::meta::time::now());
            api::selectable_fields::selectable(resource, &object);
        }
    }

    #[test]
    fn custom_schemas(schema in tree(), value in tree()) {
        let schema = json!({"type": "object", "properties": {"spec": schema}, "x-kubernetes-preserve-unknown-fields": true});
        if let Ok(schema) = Schema::from_open_api(&schema, &Path::root()) {
            let mut value = value;
            schema.prune(&mut value);
            schema.default(&mut value);
            schema.validate(&value, &Path::root());
        }
    }
}

/// CEL expressions, mostly well-formed, over values at the limits of their types.
fn expression() -> impl Strategy<Value = String> {
    let leaves = "self self.spec null true 0 -1 2u 1e308 9223372036854775807 -9223372036854775808 '' 'é(' '1Gi' \
                  b'a' [] [1,2] {} duration('1h') timestamp('9999-12-31T23:59:59Z')";
    let forms = "@+# @-# @*# @/# @%# @<# @==# @&&# -@ !@ @[#] [@,#] {@:#} @?#:# @.?name.orValue(#) has(@.name) \
                 size(@) int(@) uint(@) string(@) quantity(@) url(@) cidr(@) @.all(x,#) @.map(x,#) @.matches(#) \
                 @.split(#) @.substring(#) @.charAt(#) @.indexOf(#) @.sum()";
    let one_of = |words: &'static str| prop::sample::select(words.split(' ').collect::<Vec<_>>());
    one_of(leaves).prop_map(String::from).prop_recursive(3, 8, 2, move |inner| {
        // Operands of type dyn pass the type checker and reach the interpreter.
        (one_of(forms), inner.clone(), inner).prop_map(|(form, a, b)| {
            form.replace('@', &format!("dyn({a})")).replace('#', &format!("dyn({b})"))
        })
    })
}

fn evaluate(text: &str, value: &Value) {
    if let Ok(program) = Program::compile(text, &["self"]) {
        let _ = program.evaluate(&[("self", value)]);
    }
}

/// A pod in protobuf, with a time, a map, a quantity, an inline message and an IntOrString.
fn encoded_pod() -> Vec<u8> {
    let container = json!({"name": "c", "resources": {"limits": {"cpu": "1"}}, "livenessProbe": {"httpGet": {"port": 80}}});
    let metadata = json!({"name": "p", "creationTimestamp": "2026-01-01T00:00:00Z", "labels": {"a": "b"}});
    let pod =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": [container]}});
    protobuf::write(&pod).expect("pods have a message")
}

proptest! {
    #![proptest_config(Config { rng_seed: RngSeed::Fixed(1), ..Config::default() })]

    #[test]
    fn cel_expressions(text in expression(), value in tree()) {
        evaluate(&text, &value);
    }

    #[test]
    fn damaged_cel(text in expression(), at in any::<usize>(), noise in "[ -~é\n]{0,4}") {
        let (before, after) = text.split_at(text.floor_char_boundary(at % text.len()));
        evaluate(&format!("{before}{noise}"), &Value::Null);
        evaluate(&format!("{before}{noise}{after}"), &Value::Null);
    }

    #[test]
    fn damaged_protobuf(changes in prop::collection::vec(any::<(usize, u8)>(), 0..4), end in any::<usize>()) {
        let mut bytes = encoded_pod();
        let length = bytes.len();
        for (at, byte) in changes {
            bytes[at % length] = byte;
        }
        for body in [&bytes[..], &bytes[..end % length]] {
            if let Err(status) = protobuf::read(body) {
                prop_assert_eq!(status.code(), 400);
            }
        }
    }

    #[test]
    fn protobuf_of_any_tree(value in tree()) {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": value, "spec": value, "status": value});
        let _ = protobuf::read(&protobuf::write(&pod).expect("pods have a message"));
    }
}
