"""Starting, finding, reloading and stopping deployments.

These modules run in clients and commands, without Ray. The code that needs Ray is in `supervisor`.
"""
