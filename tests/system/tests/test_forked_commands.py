from forked_commands import run_command
from raytx import __version__


def test_each_command_has_its_own_folder_environment_and_output(tmp_path, monkeypatch):
    for name in ("first", "second"):
        monkeypatch.setenv("WORD", name)
        folder = tmp_path / name
        folder.mkdir()
        (folder / "shop.py").write_text(f"import os\nraise OSError('{name}-' + os.environ['WORD'])")
        failed = run_command("test", "shop:app", cwd=folder)
        assert failed.returncode > 0
        assert f"{name}-{name}" in failed.stderr
    done = run_command("--version")
    assert done.returncode == 0
    assert __version__ in done.stdout
    assert done.stderr == ""
