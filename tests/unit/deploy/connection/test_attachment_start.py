import io

import pytest

from raytx import connect
from raytx.deploy.connection import attachment


@pytest.mark.parametrize("is_terminal", [True, False])
def test_a_script_says_on_a_terminal_that_it_starts_ray(tmp_path, monkeypatch, is_terminal):
    def bring_up(*_, **__):
        raise InterruptedError

    stderr = io.StringIO()
    stderr.isatty = lambda: is_terminal
    monkeypatch.setattr("sys.stderr", stderr)
    monkeypatch.setattr(attachment, "bring_up", bring_up)
    with pytest.raises(InterruptedError):
        connect(tmp_path / "data", app="two_banks:app", in_process=False)
    assert ("raytx: starting Ray" in stderr.getvalue()) is is_terminal
