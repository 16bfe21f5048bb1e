"""Runs `raytx/deploy/supervisor/worker_setup.py` for an earlier release, which has this path."""

import runpy
from pathlib import Path

if __name__ == "__main__":
    # In a checkout, `raytx/orchestrator` is a link, so the path must not be resolved.
    script = Path(__file__).parents[3] / "deploy" / "supervisor" / "worker_setup.py"
    runpy.run_path(str(script), run_name="__main__")
