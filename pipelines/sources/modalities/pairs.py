"""Pairs: input images, an instruction and the output image. `sources.pairs` lists them."""

from collections.abc import Mapping, Sequence
from typing import Any

import pyarrow as pa

from nextscale.infra.image.pixels import decode
from nextscale.infra.video.process import VideoProcess
from nextscale.pipelines.sources.formats.parquet_schema import has_bytes
from nextscale.pipelines.sources.pairs.pair_images import read_pairs
from nextscale.pipelines.sources.pairs.pair_keys import identify_pairs
from nextscale.pipelines.sources.source import Columns, Errors, Glimpse, Modality, Row, Source

_FIRST_TURN = 'OVER (PARTITION BY coalesce("group", sample_id) ORDER BY turn)'
MAX_INPUTS = 3  # that a page shows


class Pairs(Modality):
    """``bytes`` is the output image, and ``mask_bytes`` the region to edit, if a source has it."""

    name, plural, heading = "pair", "pairs", "Pairs"
    recipe = "nextscale.pipelines.recipes.pairs:PairRecipe"
    pipeline = "nextscale.pipelines.phases.curate.pairs:PIPELINE"
    example = "edit"
    kinds = ("pairs",)
    loaded = pa.schema(
        [
            ("bytes", pa.large_binary()),
            ("input_bytes", pa.list_(pa.large_binary())),
            ("mask_bytes", pa.large_binary()),
        ]
    )
    is_image = True
    image_names_in = "files"
    origin_sql, files_sql = f"first(input_sha256) {_FIRST_TURN}", "input_hashes"

    def columns(self, source: Source) -> tuple[str, ...]:
        return source.pair_columns.names

    def read(self, source: Source, rows: pa.Table, errors: Errors) -> list[list[Any]]:
        pairs = read_pairs(source, rows, errors)
        has_mask = bool(source.pair_columns.mask)
        masks = [pair.pop() or None if pair and has_mask else None for pair in pairs]
        return [[p and p[-1] for p in pairs], [p and p[:-1] for p in pairs], masks]

    def glimpse(self, source: Source, row: Row, short_side: int, videos: VideoProcess) -> Glimpse:
        files = (*row["input_bytes"][:MAX_INPUTS], row["bytes"])
        return Glimpse(images=[decode(data, short_side).rgb for data in files])

    def identity(self, source: Source) -> dict[str, Any]:
        return {name: getattr(source, name) for name in ("name", "kind", "pair_columns", "version")}

    def sample_key(self, source: Source, value: str, row: Row) -> str:
        number = row.get("number_in_record", 1)
        return f"{value}#turn={number}" if number > 1 else value

    def identify(self, source: Source, rows: Sequence[Row]) -> None:
        identify_pairs(source, rows)

    def image_names(self, source: Source, rows: pa.Table) -> list[str | None]:
        return [file["uri"] for files in rows["files"].to_pylist() for file in files or ()]

    def find_columns(self, source: Source, uri: str, schema: pa.Schema) -> Columns:
        files = [field.name for field in schema if has_bytes(field.type)]
        others = [name for name in schema.names if name not in files]
        images = [name for name in files if source.pair_columns.is_content(name)]
        return Columns(images, None, others)

    def content(self, source: Source, values: Mapping[str, Any]) -> Mapping[str, Any]:
        return values  # `read_pairs` takes the images from these cells
