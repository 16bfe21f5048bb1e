# If this package is imported under its name from the first release, reuse the modules in raytx.
if __name__ == "actors":
    from raytx.old_names import alias

    alias(__name__)
