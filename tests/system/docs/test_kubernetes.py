"""The files of docs/how-to/standby.md fit their schemas, and raytx accepts their commands."""

import os
import shutil
import subprocess

import kubernetes_validate
import pytest
import typer.main
import yaml

from manual import ROOT, block_with
from raytx.cli.main import cli

DEPLOYMENT = (ROOT / "docs/examples/kubernetes.yaml").read_text()
COMPOSE = (ROOT / "docs/examples/compose.yaml").read_text()
KUBERNETES = "1.34"


def check(text: str) -> None:
    for document in yaml.safe_load_all(text):
        kubernetes_validate.validate(document, KUBERNETES, strict=True)


def test_the_deployment_fits_the_schema() -> None:
    check(DEPLOYMENT)


@pytest.mark.parametrize(
    ("right", "wrong"), [("replicas: 2", "replicas: two"), ("maxSkew:", "maxskew:")]
)
def test_a_mistake_is_found(right: str, wrong: str) -> None:
    with pytest.raises(kubernetes_validate.ValidationError):
        check(DEPLOYMENT.replace(right, wrong))


@pytest.mark.skipif(not shutil.which("docker-compose"), reason="needs docker-compose")
@pytest.mark.parametrize("key", ["healthcheck", "health_check"])
def test_compose_accepts_the_file_but_no_misspelt_key(key: str, tmp_path) -> None:
    path = tmp_path / "compose.yaml"
    path.write_text(COMPOSE.replace("healthcheck", key))
    command = ["docker-compose", "--file", path, "config", "--quiet"]
    environment = os.environ | {"RAYTX_DATA": "postgresql://shop@db/orders"}
    done = subprocess.run(command, env=environment, capture_output=True, check=False)
    assert (done.returncode == 0) is (key == "healthcheck"), done.stderr


def test_both_files_run_a_replica_and_probe_its_port() -> None:
    (container,) = next(yaml.safe_load_all(DEPLOYMENT))["spec"]["template"]["spec"]["containers"]
    service = yaml.safe_load(COMPOSE)["services"]["orders-a"]
    up = typer.main.get_command(cli).commands["up"]
    options = [
        up.make_context("up", words[words.index("up") + 1 :]).params
        for words in (container["command"], service["command"][-1].split())
    ]
    assert not any(given["inherit"] for given in options)
    assert all(given["in_process"] for given in options)
    in_pod, in_service = (given["listen"] for given in options)
    assert f"http://{in_service}/ready" in service["healthcheck"]["test"]
    for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
        assert in_pod == f"$(POD_IP):{container[probe]['httpGet']['port']}"


def test_the_command_for_a_standby_listens_like_the_deployment() -> None:
    (container,) = next(yaml.safe_load_all(DEPLOYMENT))["spec"]["template"]["spec"]["containers"]
    up = typer.main.get_command(cli).commands["up"]
    shown, in_pod = (
        up.make_context("up", words[words.index("up") + 1 :]).params
        for words in (block_with("--listen $POD_IP").split(), container["command"])
    )
    assert shown["listen"] == in_pod["listen"].replace("$(POD_IP)", "$POD_IP")
    assert shown["inherit"] == in_pod["inherit"]
