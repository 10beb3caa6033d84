"""The columns in which operators pass media to each other."""

import pyarrow as pa
import pyarrow.compute as pc

_EDIT_COLUMNS = ("input_bytes", "input_image", "mask_bytes")
MULTI_IMAGE_COLUMNS = ("frames", "page_images", "all_images")
# These columns are never stored. An operator that decodes another kind of media adds its own.
TRANSIENT = ("bytes", "image", "thumbnail", "file", *MULTI_IMAGE_COLUMNS, *_EDIT_COLUMNS)


def is_transient(column: str) -> bool:
    """Return whether a column exists only within a phase: files, pixels, features of encoders."""
    return column in TRANSIENT or column.startswith("features:")


def has_many_images(column: str) -> bool:
    """Return whether each row of a column has a list of images, as pixels or as files."""
    return column in (*MULTI_IMAGE_COLUMNS, "candidates")


def count_images(batch: pa.Table) -> int:
    """Return the number of images that the operators of a batch have read or written."""
    if "image" in batch.column_names:
        return len(batch) - batch["image"].null_count
    for name in ("frames", "page_images"):
        if name in batch.column_names:
            return pc.sum(pc.list_value_length(batch[name])).as_py() or 0
    if "segments" in batch.column_names:
        kinds = pc.struct_field(pc.list_flatten(batch["segments"]), "kind")
        return pc.sum(pc.equal(kinds, "image")).as_py() or 0
    return 0
