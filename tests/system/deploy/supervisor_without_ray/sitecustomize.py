"""A supervisor with this folder on its import path starts no Ray."""

import sys

if "raytx.deploy.supervisor" in sys.orig_argv:
    import cluster_without_ray

    for name in ("deployment", "handover"):
        sys.modules[f"raytx.deploy.supervisor.{name}"] = cluster_without_ray
