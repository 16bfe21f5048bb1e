"""The modules that outlast a save exist, and have read nothing of the project."""

from integration.user_programs import run

PROGRAM = """
import os, sys
from raytx.cli.dev import preloading

os.environ["DJANGO_SETTINGS_MODULE"] = "mysettings"
assert preloading.libraries_in_use() == ["raytx"]
preloading.preload(preloading._MODULES)
assert preloading.libraries_in_use() == list(preloading._MODULES)
print([name for names in preloading._MODULES.values() for name in names if name not in sys.modules])
print("mysettings" in sys.modules)
"""


def test_preloading_imports_each_module_but_not_the_settings(tmp_path):
    (tmp_path / "mysettings.py").write_text("")
    assert run(tmp_path, "-c", PROGRAM) == ["[]", "False"]
