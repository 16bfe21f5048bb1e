# Imported under the first release's name: share the modules of the package in raytx
if __name__ == "loadgen":
    from raytx.old_names import alias

    alias(__name__)
