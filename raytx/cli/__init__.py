"""The `raytx` command, with one module for each topic. `main` is the entry point."""
