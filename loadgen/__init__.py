"""The load generator: workloads, clients, a checker of the results, and chaos runs."""

# If this package is imported under its name from the first release, share the modules of
# raytx.loadgen.
if __name__ == "loadgen":
    from raytx.old_names import alias

    alias(__name__)
