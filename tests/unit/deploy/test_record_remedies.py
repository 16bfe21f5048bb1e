"""No message sends the user of one process to a command or a file that only Ray has."""

import ast
import re
from pathlib import Path

import pytest

import raytx
from raytx.deploy.record import RunMode

SOURCE = Path(raytx.__file__).parent
ONLY_ON_RAY = re.compile(
    r"raytx up\b(?! --in-process| \{)|--foreground(?! or)|raytx reload"
    r"|logs/(?!in-process)|keeper\.log"
)
# These run only with Ray, or check the mode first. A name stands for a whole file or folder.
EXEMPT = {
    "admin/health/deployment_rules.py": {
        "_remedy_for_silence",
        "deploying",
        "restarting",
        "unguarded",
    },
    "admin/health/order_rules.py": {"_way_back"},
    "cli/dev/app_process.py": {"_refuse_real_data"},
    "cli/status.py": {"code_advice", "_link_advice"},
    "client/connecting.py": {"follow_edits"},
    "deploy/connection/attachment.py": {"out_of_reach"},
    "deploy/gateway_client.py": {"describe_silence"},
    "deploy/processes/ray_head.py": {"_refuse_other"},
    "deploy/remote_control.py": {"request_on_cluster"},
    "deploy/record.py": {"describe_restart", "up", "restart", "deploy", "log_of"},
}
ON_RAY = (
    "telemetry/log_rotation.py",
    "deploy/reloads/",
    "deploy/supervisor/__main__.py",
    "deploy/supervisor/cluster.py",
    "deploy/supervisor/handover.py",
    "loadgen/chaos/",
)
# The help of the option itself.
OF_THE_OPTION = ("--foreground", "Implies --foreground", "With --foreground:")


def remedies_for_ray(source, exempt=()):
    def visit(node):
        is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
        if is_docstring or (isinstance(node, ast.FunctionDef) and node.name in exempt):
            return
        if isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield from filter(ONLY_ON_RAY.search, [node.value])
        for child in ast.iter_child_nodes(node):
            yield from visit(child)

    return list(visit(ast.parse(source)))


def files(pattern):
    folders = (SOURCE, *(one for one in SOURCE.iterdir() if one.is_symlink()))
    found = {file for folder in folders for file in folder.rglob(pattern)}
    return {file.relative_to(SOURCE).as_posix(): file.read_text() for file in found}


def test_every_message_suits_one_process():
    found = {}
    for name, source in files("*.py").items():
        if ONLY_ON_RAY.search(source) and not name.startswith(ON_RAY):
            found[name] = remedies_for_ray(source, EXEMPT.get(name, ()))
    options = found.pop("cli/lifecycle.py")
    assert [text for text in options if not any(words in text for words in OF_THE_OPTION)] == []
    assert [text for text in options if text.startswith("--") and text != "--foreground"] == []
    assert {name: texts for name, texts in found.items() if texts} == {}
    assert [name for name, page in files("*.html").items() if ONLY_ON_RAY.search(page)] == []


@pytest.mark.parametrize(
    "remedy", ["run `raytx reload`", "run `raytx up`", "read logs/{name}-*.jsonl", "--foreground"]
)
def test_the_check_finds_such_a_remedy(remedy):
    assert remedies_for_ray(f"def advise(name):\n    return f'{remedy}'")


@pytest.mark.parametrize("mode", [RunMode.ONE_PROCESS, RunMode.IN_PROGRAM])
def test_the_parts_of_remedies_follow_the_mode(mode):
    assert not ONLY_ON_RAY.search(f"{mode.restart} {mode.deploy} {mode.log_of('log')}")
    assert ONLY_ON_RAY.search(RunMode.ON_RAY.deploy)
