from system.deploy.supervisor.one_process_rig import up

__all__ = ["up"]
