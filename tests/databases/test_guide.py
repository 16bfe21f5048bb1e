"""The example in the guide prints what the guide shows, and passes `raytx test`."""

import subprocess
import sys

from databases.banks import new_database
from manual import EXAMPLES, ROOT, blocks

PAGE = (ROOT / "docs/how-to/own-databases.md").read_text()


def test_the_example(server, tmp_path, monkeypatch):
    def python(*words):
        done = subprocess.run(
            [sys.executable, *words], cwd=tmp_path, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    (tmp_path / "two_databases.py").write_text(EXAMPLES["two_databases"])
    for schema in blocks("sql", PAGE):
        (file := tmp_path / schema.split()[1]).write_text(schema)
        monkeypatch.setenv(f"RAYTX_{file.stem.upper()}_URL", new_database(server, schema))
    run, test = blocks("console", PAGE)
    assert python("two_databases.py") == run.partition("$ python two_databases.py\n")[2]
    words = test.replace("postgresql:///postgres", server.url).split()[2:]
    assert "runs of the flow" in python("-m", "raytx.cli.main", *words)
