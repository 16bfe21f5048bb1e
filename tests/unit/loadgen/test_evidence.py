"""A failed run keeps its files and says where they are; any other run leaves nothing."""

import io
import shutil
import tempfile
from contextlib import ExitStack, suppress

import pytest
from rich.console import Console

from raytx.errors import config_error, unreachable_error
from raytx.loadgen.evidence import Evidence


@pytest.mark.parametrize(
    ("is_failure", "error", "is_kept"),
    [
        (False, None, False),
        (True, None, True),
        (False, KeyError(), True),
        (False, unreachable_error("no answer"), True),
        (False, config_error("no such app"), False),
        (True, config_error("an older copy"), True),
        (True, KeyboardInterrupt(), False),
    ],
)
def test_only_a_failed_run_keeps_its_files(tmp_path, monkeypatch, is_failure, error, is_kept):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    server = tmp_path / "server"
    server.mkdir()
    (server / "table").touch()
    output = io.StringIO()
    with suppress(type(error)), ExitStack() as stack:
        evidence = stack.enter_context(Evidence("chaos", Console(file=output, width=20)))
        stack.callback(shutil.rmtree, server)
        stack.callback(evidence.rescue, server, "postgres")
        (evidence.folder("history") / "orders").touch()
        evidence.is_failure = is_failure
        if error:
            raise error
    left = {str(one.relative_to(evidence.path)) for one in tmp_path.rglob("*")}
    kept = {".", "history", "history/orders", "postgres", "postgres/table"}
    assert left == (kept if is_kept else set())
    assert (str(evidence.path) in output.getvalue()) is is_kept
