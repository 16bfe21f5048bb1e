"""Which folder a reload reads, when release 1 is running and `current` is a link."""

import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from raytx import App, DefiniteError
from raytx.deploy.code_copy import copy_code, read_code
from raytx.deploy.reloads.app_folder import choose_folder, refuse_other_app, switched_link

RECORD = SimpleNamespace(app="shop:app", on_cluster=False, app_path=[])


class Server:
    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self._patch = monkeypatch
        (root / "data").mkdir()
        for name, fee in (("1", 1), ("2", 2), ("same/1", 1)):
            (root / name).mkdir(parents=True)
            (root / name / "shop.py").write_text(f"FEE = {fee}")
            (root / name / "letter.txt").write_text(name)
        self.link("1")
        self.deploy("current")

    def link(self, release: str) -> None:
        (self.root / "current").unlink(missing_ok=True)
        (self.root / "current").symlink_to(release)

    def deploy(self, name: str) -> None:
        real = (self.root / name).resolve()
        path = [str(self.root / name)]
        self.code = copy_code(self.root / "data", App([], []), None, {real / "shop.py": real}, path)

    def enter(self, name: str) -> None:
        self._patch.chdir(self.root / name)
        self._patch.setenv("PWD", str(self.root / name))

    def choose(self, named: str = ""):
        with self._patch.context() as patch:
            patch.setattr(sys, "path", [str(Path.cwd())])
            return choose_folder(RECORD, self.code, named)

    def reads(self, named: str = "") -> str:
        return str(Path(self.choose(named).path).resolve().relative_to(self.root))


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Server:
    return Server(tmp_path.resolve(), monkeypatch)


@pytest.mark.parametrize("folder", [".", "2", "current"])
def test_a_switched_link_is_followed_even_by_a_shell_that_entered_it_before(server, folder) -> None:
    server.enter(folder)
    server.link("2")
    assert server.reads() == "2"
    server.deploy("current")
    assert server.reads() == "2"


@pytest.mark.parametrize(("folder", "read"), [(".", "1"), ("same/1", "1"), ("2", "2")])
def test_the_commands_folder_is_read_if_only_it_has_new_code(server, folder, read) -> None:
    server.enter(folder)
    assert server.reads() == read


def test_edits_in_the_deployed_folder_win_unless_another_is_named(server) -> None:
    (server.root / "1/shop.py").write_text("FEE = 30")
    server.enter("2")
    assert server.reads() == "1"
    assert server.choose().passed_over == str(server.root / "2")
    assert server.reads(".") == "2"
    with pytest.raises(DefiniteError, match=r"--working-dir: \.\./data has no module shop"):
        server.choose("../data")


def test_when_the_first_folder_is_gone_the_copy_moves_to_the_new_one(server) -> None:
    shutil.rmtree(server.root / "1")
    server.enter(".")
    with pytest.raises(DefiniteError, match="run the command in the folder with the new code"):
        server.choose()
    server.enter("same/1")
    assert server.reads() == "same/1"
    digest = server.code.digest
    server.deploy("same/1")
    assert read_code(server.root / "data", digest).folders == [str(server.root / "same/1")]
    assert (server.root / "data/code" / digest / "0/1/letter.txt").read_text() == "same/1"


def test_another_projects_app_is_deployed_only_if_it_is_named(server) -> None:
    server.enter("2")
    shop, bank = (replace(server.code, sagas={name: []}) for name in ("order 1", "transfer 1"))
    refuse_other_app(server.choose("."), shop, bank)
    with pytest.raises(DefiniteError, match="none of the deployed flows"):
        refuse_other_app(server.choose(), shop, bank)


def test_the_libraries_of_a_release_move_with_it(server) -> None:
    def paths(*names: str) -> list[str]:
        return [str(server.root / name) for name in names]

    (server.root / "2/vendor").mkdir()
    server.code = replace(server.code, search_path=paths("1", "1/vendor", "shared"))
    server.enter("2")
    assert server.choose().entries == paths("2", "2/vendor", "shared")


def test_a_link_that_was_switched_since_the_deploy_is_reported(server) -> None:
    assert switched_link(RECORD, server.code) == ""
    server.link("2")
    assert switched_link(RECORD, server.code) == str(server.root / "current")
    server.deploy("current")
    assert switched_link(RECORD, server.code) == ""
