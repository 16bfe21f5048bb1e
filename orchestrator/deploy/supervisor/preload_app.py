"""Stands for `raytx.deploy.supervisor.preload_app` in a running process of an earlier release."""

from raytx.orchestrator.compatibility.running_release import forward

forward(__name__)
