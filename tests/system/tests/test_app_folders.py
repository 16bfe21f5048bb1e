from contextlib import closing
from pathlib import Path

from app_folders import in_own_folder
from raytx.app_code.import_path import import_path
from raytx.deploy.code_copy import CodeCopier


def test_a_deployment_copies_only_the_modules_of_the_app(tmp_path, monkeypatch):
    app = in_own_folder("release.laundry:app", tmp_path, monkeypatch)
    data = tmp_path / "data"
    data.mkdir()
    with closing(CodeCopier(data, app, import_path())) as copier:
        copied = sorted(Path(file).name for file in copier.wait().files)
    assert copied == ["__init__.py", "dispensary.py", "laundry.py"]
