"""Starting, finding, reloading and stopping deployments.

The modules here run in clients and commands, without Ray. The other side is in `supervisor`.
"""
