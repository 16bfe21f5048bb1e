"""A supervisor with this folder on its import path starts no Ray."""

import sys

if "raytx.orchestrator.deploy.supervisor" in sys.orig_argv:
    import cluster_without_ray

    sys.modules["raytx.orchestrator.deploy.supervisor.deployment"] = cluster_without_ray
