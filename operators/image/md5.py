"""The MD5 of an image file, which some datasets publish so that downloads can be verified."""

import hashlib
from dataclasses import dataclass
from typing import ClassVar

import pyarrow as pa

from nextscale.infra.schema import column, make_schema
from nextscale.operators.operator import Operator


@dataclass(frozen=True)
class Md5(Operator):
    """Write ``md5``. The rule ``md5 = (metadata->>'md5')`` rejects files that have changed."""

    reads: ClassVar[tuple[str, ...]] = ("bytes",)
    writes: ClassVar[pa.Schema] = make_schema(
        column("md5", pa.string(), "", "MD5 of the file's bytes as hex")
    )
    version: ClassVar[int] = 1

    def __call__(self, batch: pa.Table) -> pa.Table:
        files = batch["bytes"].to_pylist()
        hashes = [
            None if data is None else hashlib.md5(data, usedforsecurity=False).hexdigest()
            for data in files
        ]
        return batch.append_column(self.writes.field(0), pa.array(hashes, pa.string()))
