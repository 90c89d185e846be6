"""CustomResourceDefinitions, their objects, and the documents that describe them."""

from cluster import Json, wait
from objects import has, namespaced
from trial import Row, Trial, expect

DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
GROUP = "growth.example.com"
THINGS = namespaced(f"{GROUP}/v1", "things")
TYPE = {"apiVersion": f"{GROUP}/v1", "kind": "Thing"}
ANYTHING = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}


def define(trial: Trial) -> None:
    """N definitions join one group, one after another."""
    with trial.measured():
        for name in trial.names():
            _define(trial, name, ANYTHING)


def define_fields(trial: Trial) -> None:
    """A definition has N fields with a rule and a default, and gets an object. The bytes are a description's."""
    field = {"type": "integer", "default": 1, "x-kubernetes-validations": [{"rule": "self > 0"}]}
    fields = {name: field | {"description": trial.text()} for name in trial.names()}
    with trial.measured():
        _define(trial, "thing", {"type": "object", "properties": fields})
        expect(len(_thing(trial, "one", {})["spec"]) == trial.count, "a default in each field")


def redefine(trial: Trial) -> None:
    """A definition with N objects gets a new default, and they are listed."""
    _define(trial, "thing", {"type": "object"})
    for name in trial.names():
        _thing(trial, name, {})
    schema = {"type": "object", "properties": {"new": {"type": "integer", "default": 1}}}
    with trial.measured():
        trial.call("PATCH", f"{DEFINITIONS}/things.{GROUP}", {"spec": {"versions": [_version(schema)]}})
        wait("the default", lambda: all(one["spec"] for one in trial.call("GET", THINGS)["items"]))


def discovery(trial: Trial) -> None:
    """Discovery is read after each of ten changes, beside N definitions in groups of their own."""
    for name in trial.names():
        _define(trial, name, ANYTHING, f"{name}.example.com")
    accept = {"Accept": "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList"}

    def await_group(group: str) -> None:
        wait(
            group,
            lambda: group in {one["metadata"]["name"] for one in trial.call("GET", "/apis", None, accept)["items"]},
        )

    with trial.measured():
        for name in trial.names(10):
            _define(trial, name, ANYTHING, f"{name}.example.com")
            await_group(f"{name}.example.com")


def openapi(trial: Trial) -> None:
    """OpenAPI 2 and 3 are read for N definitions of 50 fields. The bytes are those of a description."""
    for name in trial.names():
        fields = {field: {"type": "string", "description": trial.text()} for field in trial.names(50)}
        _define(trial, name, {"type": "object", "properties": fields})

    def is_complete(schemas: Json) -> bool:
        return sum(name.startswith("com.example.growth.") for name in schemas) == 2 * trial.count  # With the lists.

    with trial.measured():
        wait("OpenAPI 2", lambda: is_complete(trial.call("GET", "/openapi/v2")["definitions"]))
        wait(
            "OpenAPI 3", lambda: is_complete(trial.call("GET", f"/openapi/v3/apis/{GROUP}/v1")["components"]["schemas"])
        )


def custom_objects(trial: Trial) -> None:
    """N custom resources are created."""
    _define(trial, "thing", ANYTHING)
    with trial.measured():
        for name in trial.names():
            _thing(trial, name, {"name": name})
    trial.until(THINGS, trial.count)


def custom_keyed_list(trial: Trial) -> None:
    """Five patches reorder a keyed list of N items with a transition rule. The bytes are those of an item."""
    fields = {"name": {"type": "string", "maxLength": 20}, "round": {"type": "integer"}, "text": {"type": "string"}}
    rules = [{"rule": "self.round >= oldSelf.round"}]
    item = {"type": "object", "required": ["name"], "properties": fields, "x-kubernetes-validations": rules}
    keyed = {"x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"], "maxItems": 100_000}
    _define(trial, "thing", {"type": "object", "properties": {"items": {"type": "array", "items": item, **keyed}}})
    names = trial.names()

    def spec(number: int) -> Json:
        trial.random.shuffle(names)
        return {"items": [{"name": name, "round": number, "text": trial.text()} for name in names]}

    _thing(trial, "one", spec(0))
    with trial.measured():
        for number in range(1, 6):
            trial.call("PATCH", f"{THINGS}/one", {"spec": spec(number)})
    expect(trial.cluster.send("PATCH", f"{THINGS}/one", {"spec": spec(0)})[0] == 422, "that the rule refuses")


def custom_set(trial: Trial) -> None:
    """Five server-side applies replace a set of N strings. The bytes are those of a string."""
    items = {"type": "array", "items": {"type": "string"}, "x-kubernetes-list-type": "set"}
    _define(trial, "thing", {"type": "object", "properties": {"items": items}})
    headers = {"Content-Type": "application/apply-patch+yaml"}
    with trial.measured():
        for _ in range(5):
            spec = {"items": [trial.text() for _ in range(trial.count)]}
            body = {**TYPE, "metadata": {"name": "one"}, "spec": spec}
            expect(trial.call("PATCH", f"{THINGS}/one?fieldManager=growth", body, headers)["spec"] == spec, "the set")


def _version(spec: Json) -> Json:
    schema = {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}
    return {"name": "v1", "served": True, "storage": True, "schema": schema}


def _define(trial: Trial, singular: str, spec: Json, group: str = GROUP) -> None:
    name = f"{singular}s.{group}"
    names = {"plural": f"{singular}s", "kind": singular.capitalize()}
    definition = {"group": group, "scope": "Namespaced", "names": names, "versions": [_version(spec)]}
    trial.create(DEFINITIONS, name, spec=definition)
    trial.until(DEFINITIONS, 1, has("Established"), f"fieldSelector=metadata.name={name}")


def _thing(trial: Trial, name: str, spec: Json) -> Json:
    return trial.create(THINGS, name, **TYPE, spec=spec)


ROWS = [
    Row(define, 30),
    Row(define_fields, 100, 100),
    Row(redefine, 100),
    Row(discovery, 20),
    Row(openapi, 20, 100),
    Row(custom_objects, 100),
    Row(custom_keyed_list, 400, 20),
    Row(custom_set, 400, 20),
]
