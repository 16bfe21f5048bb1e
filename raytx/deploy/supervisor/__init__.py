"""The process that runs a deployment: on a private Ray head, on a cluster, or by itself."""
