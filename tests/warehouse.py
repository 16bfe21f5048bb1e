"""The app of docs/reference/other-styles.md, under the name used there, for actors to import."""

from sql_example import FILES

exec(FILES["warehouse.py"])
