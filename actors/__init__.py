"""Services: their base classes, the actor that runs them, and the example apps."""

# The first release imported this package as `actors`. Under that name, reuse the modules of
# `raytx.actors` instead of loading them twice.
if __name__ == "actors":
    from raytx.old_names import alias

    alias(__name__)
