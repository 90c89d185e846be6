"""Services, with their Endpoints and EndpointSlices."""

from cluster import Json

from stories.story import Step
from stories.subjects.draft import Draft, Subject

SERVICE = "Service/svc"


def _ports(d: Draft) -> list[Json]:
    web = {"name": "web", "port": 80, "targetPort": d.pick(8080, "http", "http")}
    dns = {"name": "dns", "port": 53, "protocol": "UDP", **d.some(appProtocol=["example.com/dns"])}
    return d.pick([web], [web, dns], [dns])


def _opening(d: Draft) -> Step:
    spec = {"selector": {"app": d.app()}, "ports": _ports(d)}
    options = d.some(0.3, clusterIP=["None"], publishNotReadyAddresses=[True], trafficDistribution=["PreferClose"])
    return {"create": SERVICE, "spec": spec | options}


def _member(d: Draft) -> list[Step]:
    """Adds a bare pod with a port of its own, and selects it with the others."""
    name = f"p{d.serial()}"
    container = {"ports": [{"name": "http", "containerPort": d.pick(8080, 9090)}]}
    pod = d.some(0.6, hostname=[name], subdomain=["svc", "other"])
    return [
        d.create(f"Pod/{name}", metadata={"labels": {"tier": "x"}}, container=container, pod=pod),
        {"patch": SERVICE, "spec": {"selector": {"app": None, "tier": "x"}}},
    ]


def _manual(d: Draft) -> list[Step]:
    """Endpoints without a selector are mirrored."""
    name = f"manual{d.serial()}"

    def subset(port: int) -> Json:
        addresses = {d.pick("addresses", "notReadyAddresses"): [{"ip": f"192.0.2.{d.pick(1, 2)}"}]}
        return {"addresses": [{"ip": "192.0.2.9"}], **addresses, "ports": [{"name": "web", "port": port}]}

    last: Step = d.pick(
        {"patch": f"Endpoints/{name}", "subsets": [subset(80), subset(81)]},
        {"patch": f"Endpoints/{name}", "metadata": {"labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}}},
        {"patch": f"Service/{name}", "spec": {"selector": {"app": d.app()}}},
        {"delete": f"{d.pick('Service', 'Endpoints')}/{name}"},
    )
    return [
        {"create": f"Service/{name}", "together": True},
        {"create": f"Endpoints/{name}", "subsets": [subset(80)]},
        last,
    ]


SERVICES = Subject(
    _opening,
    [
        (2, lambda d: {"patch": SERVICE, "spec": {"ports": _ports(d)}}),
        (2, lambda d: {"patch": SERVICE, "spec": {"publishNotReadyAddresses": d.pick(True, False)}}),
        (1, lambda d: {"patch": SERVICE, "spec": {"selector": d.pick({"app": d.app(), "tier": None}, None)}}),
        (1, lambda d: {"patch": SERVICE, "spec": {"trafficDistribution": d.pick("PreferSameZone", "PreferSameNode")}}),
        (1, lambda d: {"patch": SERVICE, "spec": {"type": "ExternalName", "externalName": "example.com"}}),
        (1, lambda d: {"patch": SERVICE, "metadata": {"labels": {"team": d.pick("a", None)}}}),
        (1, lambda d: {"delete": d.pick("EndpointSlice/svc#0", "Endpoints/svc")}),
        (1, lambda d: [{"delete": SERVICE}, d.creation(SERVICE)]),
        (2, _member),
        (2, _manual),
    ],
    (("deployments", "replicasets", "statefulsets"), ("pods", "pods", "nodes")),
)
