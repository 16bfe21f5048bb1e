"""The manual's examples for labels, exports, erasures and tokens work as they are written."""

import importlib
import shlex
import sys

from typer.testing import CliRunner

from manual import ROOT, blocks, write_examples
from raytx import connect
from raytx.actors import shop
from raytx.cli.main import cli
from raytx.serve.tokens import check_rights, read_tokens
from stored_data.clinic import settle


def test_a_travellers_trips_are_found_exported_and_erased(tmp_path, monkeypatch) -> None:
    write_examples(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.chdir(tmp_path)
    for name in ("my_trips", "trips", "airline"):
        monkeypatch.setitem(sys.modules, name, None)
        del sys.modules[name]
    example = importlib.import_module("my_trips")
    page = (ROOT / "docs/how-to/find-and-erase.md").read_text()
    with connect("orders", app="my_trips:app", in_process=True) as client:
        for name in ("ann", "bob", "ann"):
            client.submit(example.trip, {"traveller": name, "there": "N7", "back": "S3"}).outcome()
        settle(client)
        newer, older = example.trips_of(client, "ann")
        assert example.trips_of(client, "ann", newer.transaction) == [older]
        for command in blocks("console", page):
            ran = CliRunner().invoke(cli, shlex.split(command)[2:], input="y\n")
            assert ran.exit_code == 0, ran.output
        assert example.trips_of(client, "ann") == []
        assert len(example.trips_of(client, "bob")) == 1
    assert (tmp_path / "monday/north.jsonl").read_text() == '{"key":"N7","value":["ann"]}\n'


def test_the_file_of_tokens_fits_the_shop(tmp_path) -> None:
    (text,) = blocks("toml", (ROOT / "docs/how-to/serve-http.md").read_text())
    path = tmp_path / "tokens.toml"
    path.write_text(text)
    tokens = read_tokens(path)
    check_rights(tokens, shop.app)
    assert [(one.name, len(one.secret)) for one in tokens] == [("shop", 1), ("desk", 2)]
