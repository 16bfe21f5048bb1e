"""Starting, finding, reloading and stopping deployments.

Each part imports only from those above it, which the architecture test checks:

- `loopback`, `record`, `successor`: where a deployment is, and what state it is in.
- `processes`: child processes, a private Ray head, and their output and leftovers.
- `gateway_client`: requests to a deployment on another machine.
- `databases`: the prepared transactions in the services' own databases.
- `private_files`, `code_removal`, `code_copy`: the copy of the app's code that is deployed.
- `input_rules`: the defaults of the app's inputs, as they are deployed.
- `check`: whether new code fits the stored data.
- `launch`: the steps of a start that are the same with and without Ray.
- `remote_control`, `start_stop`: `raytx up` and `raytx down`, from another process.
- `connection`: how a client reaches a running deployment.
- `in_process`: a deployment in the caller's process.
- `reloads`: replacing the code of a running deployment.
- `replicas`: standbys, and their election.
- `supervisor`: the process that runs a deployment, in each of these ways.

Only `supervisor` and the Ray head in `processes` import Ray, so clients and commands start quickly.
"""
