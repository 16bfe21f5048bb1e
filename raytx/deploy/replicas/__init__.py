"""The rules of `raytx up --listen`, which need no Ray; `supervisor.replica` applies them."""
