"""The pair modality for image editing: input images, an instruction and the output image.

The package `sources.pairs` indexes and reads them.
"""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa

from nextscale.infra.image.pixels import decode
from nextscale.infra.schema import Content, digest, hash_file
from nextscale.infra.video.process import VideoProcess
from nextscale.pipelines.edits.image_cells import read_pairs
from nextscale.pipelines.edits.keys import identify_pairs
from nextscale.pipelines.edits.rows import pair_rows
from nextscale.pipelines.sources.formats.file_types import IMAGES
from nextscale.pipelines.sources.formats.parquet_schema import all_columns
from nextscale.pipelines.sources.source import (
    TABLE_KINDS,
    Columns,
    Errors,
    Glimpse,
    Modality,
    Record,
    Row,
    Source,
)

# The instruction, without differences in case, white space and a final full stop.
_INSTRUCTION = r"trim(regexp_replace(lower(coalesce(caption, '')), '\s+', ' ', 'g'), ' .')"
MAX_INPUTS = 3  # A preview shows at most this many input images.


class Pairs(Modality):
    """Image edits. The split key is the input image of an editing session's first turn.

    The loaded column ``bytes`` is the output image, and ``input_bytes`` lists the input images.
    ``mask_bytes`` is the region to edit, if the source has masks.
    """

    name = "pair"
    plural = "pairs"
    heading = "Pairs"
    recipe = "nextscale.pipelines.edits.recipe:PairRecipe"
    starter = Path(__file__).with_name("starter.yaml")
    example = "edit"
    kinds = ("pairs", "folder", "webdataset", *TABLE_KINDS)
    columns_line = "columns: {images: [INPUT, OUTPUT], instruction: TEXT}"
    suffixes = IMAGES
    loaded = pa.schema(
        [
            ("bytes", pa.large_binary()),
            ("input_bytes", pa.list_(pa.large_binary())),
            ("mask_bytes", pa.large_binary()),
        ]
    )
    is_image = True
    image_names_in = "files"
    split_key_sql = "input_sha256"
    files_sql = "input_hashes"

    def copy_keys(self) -> dict[str, str]:
        """Identify an edit by its inputs in their order, its instruction and its output."""
        return {
            "exact": f"sha256(input_hashes::VARCHAR || sha256 || {_INSTRUCTION})",
            # Equal instructions preserve the distance of two hashes, and others make it random.
            "perceptual": f"xor(phash, md5_number_lower({_INSTRUCTION}))",
        }

    def copy_columns(self, source: Source) -> dict[str, str]:
        """Keep all turns of the longest session, because a rejected turn splits its document."""
        # Without a group column, equal rows have the same group but are different sessions.
        place = "uri" if source.pair_columns.group else "table_row"
        session = f'OVER (PARTITION BY coalesce("group", sample_id), {place})'
        return {
            "_priority": f"count(DISTINCT coalesce(turn, 0)) {session}",
            "_tie_breaker": f"min(sample_id) {session}",
        }

    def columns(self, source: Source) -> tuple[str, ...]:
        return source.pair_columns.names

    def read(self, source: Source, rows: pa.Table, errors: Errors) -> list[list[Any]]:
        """Read three columns: each pair's output image, its input images, and its mask or None."""
        outputs: list[bytes | None] = [None] * len(rows)
        inputs: list[list[bytes] | None] = [None] * len(rows)
        masks: list[bytes | None] = [None] * len(rows)
        for i, images in enumerate(read_pairs(source, rows, errors)):
            if images is None:
                continue
            # The order is: inputs, output, and then the mask if the source has a mask column.
            if source.pair_columns.mask:
                masks[i] = images.pop() or None
            outputs[i] = images[-1]
            inputs[i] = images[:-1]
        return [outputs, inputs, masks]

    def hash_contents(self, source: Source, rows: pa.Table) -> list[list[Content]]:
        """Hash the inputs and the output of each edit. Masks never leave the source."""
        contents: list[list[Content]] = []
        for row in rows.select(["input_bytes", "bytes"]).to_pylist():
            if row["bytes"] is None:
                contents.append([])
                continue
            hashes = [hash_file(data) for data in (*row["input_bytes"], row["bytes"])]
            contents.append([Content(digest(*hashes)), *map(Content, hashes)])
        return contents

    def glimpse(self, source: Source, row: Row, short_side: int, videos: VideoProcess) -> Glimpse:
        """Decode the first input images and the output image, for a preview."""
        files = (*row["input_bytes"][:MAX_INPUTS], row["bytes"])
        return Glimpse(images=[decode(data, short_side).rgb for data in files])

    def identity(self, source: Source) -> dict[str, Any]:
        """Return the settings that require reindexing the source when they change."""
        return {name: getattr(source, name) for name in ("name", "kind", "pair_columns", "version")}

    def sample_key(self, source: Source, value: str, row: Row) -> str:
        """Return a record's key ``value``, with the turn number for all edits after the first."""
        number = row.get("number_in_record", 1)
        return f"{value}#turn={number}" if number > 1 else value

    def identify(self, source: Source, rows: Sequence[Row]) -> None:
        """Derive the key of each pair from the paths or hashes of its images."""
        identify_pairs(source, rows)

    def image_names(self, source: Source, rows: pa.Table) -> list[str | None]:
        """Return the paths or URLs of all images of the given pairs."""
        names = []
        for files in rows["files"].to_pylist():
            names += [file["uri"] for file in files or ()]
        return names

    def find_columns(self, source: Source, uri: str, schema: pa.Schema) -> Columns:
        """Separate the columns with embedded images from the non-binary columns."""
        columns = all_columns(uri, schema)
        images = [name for name in columns.media if source.pair_columns.is_content(name)]
        # If the recipe names none of them, the rows' errors must be able to list them.
        return columns._replace(media=images or columns.media)

    def index_record(self, source: Source, record: Record) -> Iterator[Row]:
        return pair_rows(source, record)

    def content(self, source: Source, values: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return a row's image cells unchanged, because `read_pairs` extracts the images."""
        return values
