"""The PostgreSQL databases that raytx creates for `raytx dev` and for a project's tests."""
