"""Large values are compressed with LZ4, whatever the server's default is."""

import pytest

from postgres_storage.owners import Service, Stores

pytestmark = pytest.mark.gate_on_postgres


def test_a_long_request_is_compressed_with_lz4(postgres):
    with Stores(f"{postgres.url}&schema=compressed") as stores:
        stores.open(Service).write(payload=b"line " * 10_000)
        assert stores.rows("SHOW default_toast_compression") == [("pglz",)]
        assert stores.rows("SELECT pg_column_compression(request) FROM s1_stock_ledger") == [
            ("lz4",)
        ]
