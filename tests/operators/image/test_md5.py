"""The hash is that of the file's bytes."""

import pyarrow as pa

from nextscale.operators.image.md5 import Md5


def test_the_hash_is_that_of_rfc_1321_and_null_for_a_failed_row():
    batch = Md5()(pa.table({"bytes": [b"abc", None]}))
    assert batch["md5"].to_pylist() == ["900150983cd24fb0d6963f7d28e17f72", None]
