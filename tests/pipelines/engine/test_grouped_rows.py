"""Groups of rows are written to a file and read one by one."""

from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.grouped_rows import read_group, write_groups


@pytest.mark.parametrize("bucket", [False, True])
def test_each_group_is_read_back_separately(
    tmp_path: Path, bucket: bool, request: pytest.FixtureRequest
) -> None:
    storage = Storage(request.getfixturevalue("s3") if bucket else str(tmp_path))
    tables = {
        1: pa.table({"id": ["a", "b"], "v": list(np.eye(2, dtype=np.float16))}),
        3: pa.table({"id": ["c"], "v": list(np.ones((1, 2), np.float16))}),
    }
    # The file has 4 groups, of which groups 0 and 2 are empty.
    write_groups(storage, "rows.bin", tables, 4)
    for group in range(4):
        rows = read_group(storage, "rows.bin", group)
        assert rows is None if group not in tables else rows == tables[group]

    # A file may have only empty groups, but a missing file is an error.
    write_groups(storage, "none.bin", {}, 2)
    assert read_group(storage, "none.bin", 1) is None
    with pytest.raises(FileNotFoundError):
        read_group(storage, "absent.bin", 0)
