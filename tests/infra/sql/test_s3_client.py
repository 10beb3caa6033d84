"""DuckDB reads tables on S3 with few requests."""

from typing import Any

import duckdb
import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.sql import catalog
from nextscale.infra.sql.s3_client import ListedS3
from nextscale.infra.store.storage import Storage
from tests.infra.example_tables import put

IMAGE = ("image", pa.large_binary())


def test_file_sizes_come_from_a_listing_instead_of_a_request_per_file(
    s3: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = Storage(s3)
    for number in range(5):
        storage.write(f"t/{number}.csv", b"a\n%d\n" % number)
    client = ListedS3()
    requests: list[str] = []
    call = client._call_s3

    def record(method: str, *arguments: Any, **options: Any) -> Any:
        requests.append(method)
        return call(method, *arguments, **options)

    monkeypatch.setattr(client, "_call_s3", record)
    with duckdb.connect() as con:
        con.register_filesystem(client)
        files = [f"{s3}/t/{number}.csv" for number in range(5)]
        # The five files contain the numbers 0 to 4, whose sum is 10.
        assert con.execute("SELECT sum(a) FROM read_csv(?)", [files]).fetchone() == (10,)
    assert "head_object" not in requests

    # A file that is written after the listing is still found.
    storage.write("t/new.csv", b"later")
    assert client.info(f"{s3}/t/new.csv")["size"] == 5
    with pytest.raises(FileNotFoundError):
        client.info(f"{s3}/t/missing.csv")


def test_a_small_store_is_listed_at_once(s3: str, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = Storage(f"{s3}/workspace")
    for path in ("a/x/1", "a/x/2", "a/y/3", "b", "c/4"):
        storage.write(path, b"12345")
    client = ListedS3()
    client.list_below(storage.root)
    # Any further request would call None and fail.
    monkeypatch.setattr(client, "_call_s3", None)
    listed = storage.with_client(client)
    for folder in ("", "a", "a/x", "a/y", "c"):
        assert listed.names(folder) == storage.names(folder)
    assert client.info(storage.path("a/x/2"))["size"] == 5


def test_a_list_column_is_read_without_the_media_column_next_to_it(
    s3: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = Storage(s3)
    rng = np.random.default_rng(0)
    schema = pa.schema([("id", pa.string()), ("ids", pa.list_(pa.string())), IMAGE])
    rows = [{"id": f"{n:04}", "ids": [str(n)], "image": rng.bytes(10_000)} for n in range(640)]
    put(storage, "documents/d", schema, [rows], "id")
    read_bytes = []
    fetch = ListedS3._cat_file

    async def record(client: ListedS3, path: str, start: int | None, end: int) -> Any:
        data = await fetch(client, path, start=start, end=end)
        read_bytes.append(len(data))
        return data

    monkeypatch.setattr(ListedS3, "_cat_file", record)
    query = "SELECT sum(ids[1]::INT) FROM documents"
    with catalog.connect(storage, query=query) as con:
        # This is the sum of the numbers 0 to 639.
        assert con.execute(query).fetchone() == (640 * 639 / 2,)
    # The images alone have 6.4 MB.
    assert sum(read_bytes) < 200_000
    assert len(read_bytes) < 20, "one request per row group"
