"""The YAML of docs/how-to/kubernetes.md against Kubernetes' schemas, and KubeRay's if given."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import jsonschema
import kubernetes_validate
import pytest
import yaml

from raytx.doctor.cluster import HEALTH_CHECKS

TEXT = (Path(__file__).parents[3] / "docs/examples/kubernetes.yaml").read_text()
KUBERNETES = "1.34"
# KubeRay's CRD is not available from any package, so it has to be supplied.
CRD = os.environ.get("KUBERAY_CRD")
MISTAKES = [
    ("stringData:", "stringdata:"),
    ("replicas: 2", "replicas: two"),
    ('value: "1000"', "value: 1000"),
    ("maxSkew:", "maxskew:"),
    *([("rayVersion:", "rayversion:"), ('num-cpus: "0"', "num-cpus: 0")] if CRD else []),
]


def check(text: str) -> None:
    secret, cluster, supervisor = yaml.safe_load_all(text)
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": cluster["metadata"]}
    groups = [cluster["spec"]["headGroupSpec"], *cluster["spec"]["workerGroupSpecs"]]
    for one in (secret, supervisor, *(pod | group["template"] for group in groups)):
        kubernetes_validate.validate(one, KUBERNETES, strict=True)
    if CRD:
        spec = yaml.load(Path(CRD).read_text(), yaml.CSafeLoader)["spec"]
        versions = {f"{spec['group']}/{one['name']}": one["schema"] for one in spec["versions"]}
        schema = closed(versions[cluster["apiVersion"]]["openAPIV3Schema"])
        jsonschema.Draft4Validator(schema).validate(cluster)


def closed(schema: Any) -> Any:
    """Refuse unknown fields, as kubectl does."""
    if not isinstance(schema, dict):
        return schema
    more = {"additionalProperties": False} if "properties" in schema else {}
    return more | {name: closed(value) for name, value in schema.items()}


def test_the_yaml_fits_the_schemas_with_and_without_redis() -> None:
    check(TEXT)
    check(TEXT.replace("# gcsFault", "gcsFault"))


@pytest.mark.parametrize(("right", "wrong"), MISTAKES)
def test_a_mistake_is_found(right: str, wrong: str) -> None:
    with pytest.raises((kubernetes_validate.ValidationError, jsonschema.ValidationError)):
        check(TEXT.replace(right, wrong))


def test_the_head_has_the_health_checks_that_the_doctor_recommends() -> None:
    for name, value in HEALTH_CHECKS.items():
        assert f'{{name: RAY_{name}, value: "{value}"}}' in TEXT


def test_the_init_container_of_a_worker_gets_the_token() -> None:
    """KubeRay gives `wait-gcs-ready` the `env` of the Ray container, but not its `envFrom`."""
    secret, cluster, _ = yaml.safe_load_all(TEXT)
    secrets = {secret["metadata"]["name"]: secret["stringData"]}
    (group,) = cluster["spec"]["workerGroupSpecs"]
    variables = group["template"]["spec"]["containers"][0].get("env", [])
    references = {one["name"]: one["valueFrom"]["secretKeyRef"] for one in variables}
    assert {name: secrets[one["name"]][one["key"]] for name, one in references.items()} == {
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": secret["stringData"]["RAY_AUTH_TOKEN"],
    }
