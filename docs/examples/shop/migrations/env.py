from alembic import context
from shop.tables import Base, engine


def include_name(name: str | None, kind: str, _parents: object) -> bool:
    return not (kind == "table" and str(name).startswith("raytx_"))


with engine.begin() as connection:
    context.configure(connection, target_metadata=Base.metadata, include_name=include_name)
    context.run_migrations()
