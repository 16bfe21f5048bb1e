"""The load generator: workloads, clients, a checker of the results, and chaos runs."""
