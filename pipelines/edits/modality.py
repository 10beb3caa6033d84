"""The modality of image edits: input images, an instruction and the output image."""

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pyarrow as pa

from nextscale.infra.image.pixels import decode
from nextscale.infra.schema import Content, digest, hash_file
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.infra.video.process import VideoProcess
from nextscale.pipelines.edits import parallel_folders
from nextscale.pipelines.edits.columns import PRESETS
from nextscale.pipelines.edits.image_cells import locate_images, read_edits
from nextscale.pipelines.edits.keys import identify_edits
from nextscale.pipelines.edits.layout import edit_columns, has_generated_outputs
from nextscale.pipelines.edits.rows import edit_rows
from nextscale.pipelines.sources.formats import tables
from nextscale.pipelines.sources.formats.file_types import IMAGES
from nextscale.pipelines.sources.formats.parquet_schema import all_columns
from nextscale.pipelines.sources.records import (
    Columns,
    Errors,
    FileLayout,
    Glimpse,
    Record,
    Row,
    failure,
)
from nextscale.pipelines.sources.registry import TABLE_KINDS
from nextscale.pipelines.sources.source import Format, Modality, Source

# The instruction, without differences in case, white space and a final full stop.
_INSTRUCTION = r"trim(regexp_replace(lower(coalesce(caption, '')), '\s+', ' ', 'g'), ' .')"
MAX_INPUTS = 3  # A preview shows at most this many input images.


class Edits(Modality):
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
    reads_first_rows = False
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
        place = "uri" if edit_columns(source).group else "table_row"
        session = f'OVER (PARTITION BY coalesce("group", sample_id), {place})'
        return {
            "_priority": f"count(DISTINCT coalesce(turn, 0)) {session}",
            "_tie_breaker": f"min(sample_id) {session}",
        }

    def columns(self, source: Source) -> tuple[str, ...]:
        return edit_columns(source).names

    def read(self, source: Source, rows: pa.Table, errors: Errors) -> list[list[Any]]:
        """Read three columns: each edit's output image, its input images, and its mask or None."""
        outputs: list[bytes | None] = [None] * len(rows)
        inputs: list[list[bytes] | None] = [None] * len(rows)
        masks: list[bytes | None] = [None] * len(rows)
        for i, images in enumerate(read_edits(source, rows, errors)):
            if images is None:
                continue
            # The order is: inputs, output, and then the mask if the source has a mask column.
            if edit_columns(source).mask:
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
        settings = {name: getattr(source, name) for name in ("name", "kind", "version")}
        return settings | {"pair_columns": edit_columns(source)}  # Fingerprints contain this key.

    def check_source(self, source: Source) -> None:
        edit_columns(source)

    def file_layout(self, source: Source) -> FileLayout:
        preset = PRESETS.get(source.format or "")
        return (
            FileLayout(preset.tables, preset.roots, preset.table_list) if preset else FileLayout()
        )

    def own_format(self, source: Source) -> Format:
        """Read a folder by the common names of its files, and tars like tables."""
        return parallel_folders if source.kind == "folder" else tables

    def reads_zips(self, source: Source) -> bool:
        return source.kind == "folder"

    def reads_links(self, source: Source) -> bool:
        return has_generated_outputs(source)  # A server receives the inputs to edit.

    def locate_files(
        self, storage: Storage, source: Source, archives: TableRecord | None, rows: Sequence[Row]
    ) -> None:
        locate_images(storage, source, archives, rows)

    def main_file(self, source: Source, row: Row) -> str | None:
        """Return the path of the output, which only a mask may follow."""
        if not row["files"]:
            return None
        return row["files"][-2 if edit_columns(source).mask else -1]["uri"]

    def empty_caption_error(self, source: Source, row: Row, given: str) -> dict[str, str] | None:
        if source.reference:
            return None
        message = f"{row['key']}: the instruction is only {given!r:.100}"
        return failure("index", "no_instruction", message)

    def list_image_files(self, source: Source, rows: pa.Table) -> list[list[bytes | None]]:
        return [
            [row["bytes"], *(row["input_bytes"] or ()), row["mask_bytes"]]
            for row in rows.select(self.loaded.names).to_pylist()
        ]

    def list_shown_images(self, source: Source, rows: pa.Table) -> list[list[bytes | None]]:
        return [files[:-1] for files in self.list_image_files(source, rows)]

    def sample_key(self, source: Source, value: str, row: Row) -> str:
        """Return a record's key ``value``, with the turn number for all edits after the first."""
        number = row.get("number_in_record", 1)
        return f"{value}#turn={number}" if number > 1 else value

    def identify(self, source: Source, rows: Sequence[Row]) -> None:
        """Derive the key of each edit from the paths or hashes of its images."""
        identify_edits(source, rows)

    def image_names(self, source: Source, rows: pa.Table) -> list[str | None]:
        """Return the paths or URLs of all images of the given edits."""
        names = []
        for files in rows["files"].to_pylist():
            names += [file["uri"] for file in files or ()]
        return names

    def find_columns(self, source: Source, uri: str, schema: pa.Schema) -> Columns:
        """Separate the columns with embedded images from the non-binary columns."""
        columns = all_columns(uri, schema)
        images = [name for name in columns.media if edit_columns(source).is_content(name)]
        # If the recipe names none of them, the rows' errors must be able to list them.
        return columns._replace(media=images or columns.media)

    def index_record(self, source: Source, record: Record) -> Iterator[Row]:
        return edit_rows(source, record)

    def content(self, source: Source, values: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return a row's image cells unchanged, because `read_edits` extracts the images."""
        return values
