"""The operator: refuses large Greetings, reports their replicas, and logs their deletion."""

import os

import kopf


@kopf.on.startup()
def configure(settings, **_):
    files = {"certfile": "cert.pem", "pkeyfile": "key.pem", "cafile": "cert.pem"}
    settings.admission.server = kopf.WebhookServer(addr=os.environ["POD_IP"], port=9443, **files)
    settings.admission.managed = "kopf.test"


@kopf.on.validate("greetings")
def limit(spec, **_):
    if spec["replicas"] > 5:
        raise kopf.AdmissionError("too many replicas")


@kopf.on.field("greetings", field="spec.replicas")
def report(new, patch, **_):
    patch.status["replicas"] = new


@kopf.on.delete("greetings")
def leave(name, logger, **_):
    logger.info(f"goodbye to {name}")
