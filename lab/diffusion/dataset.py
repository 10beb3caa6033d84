"""``nextscale train RECIPE``: train a diffusion decoder on the images of a dataset.

The codes come from the table of tokens, and the images from their sources at the required size. A
row group of tokens is joined with `samples` when it is needed, so no table is copied or kept in
memory.
"""

from threading import Condition

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from cachetools import LRUCache, cached

from nextscale.infra.errors import ConfigError
from nextscale.infra.image import pixels
from nextscale.infra.image.pixels import DecodeError
from nextscale.infra.sequence.paper_schedules import PAPER
from nextscale.infra.sequence.schedules import parse_schedule
from nextscale.infra.sequence.segments import stored_input_codes
from nextscale.infra.sql import catalog
from nextscale.infra.tables.held_out import read_held_out
from nextscale.infra.tables.image_logs import register_logs
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.lab.diffusion.decoder import nextscale_weights
from nextscale.lab.diffusion.training import TrainDecoder, TrainingImage, train_decoder
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.look_up import look_up
from nextscale.pipelines.sources.read import read_media

_MAX_FAILED = 1_000  # Training stops after this many too small or damaged images in a row.


def train_diffusion(recipe: TrainDecoder) -> None:
    """Train or resume a diffusion decoder, which learns to draw images from their codes.

    Raises:
        ConfigError: If the dataset has no image tokens, or they come from another tokenizer.
    """
    name = recipe.tokenized_dataset
    dataset = load_recipe(name)
    dataset.require_modality(f"tokenized_dataset {name}", "image")
    if dataset.tokenize is None:
        raise ConfigError(
            f"tokenized_dataset {name} is not a recipe of images with a `tokenize` section"
        )

    tokens = load_record(dataset.storage, Tables.TOKENS.of(dataset.tokens_name))
    if tokens is None or not tokens.num_rows:
        raise ConfigError(
            f"tokenized_dataset {name} has no tokens: run `nextscale run {name} --until tokenize`"
        )
    tokenizer = nextscale_weights(dataset.tokenizer)
    if dataset.tokenize.operator.tokenizer_id != tokens.metadata["tokenizer_id"]:
        raise ConfigError(
            f"{tokens.table} was created by another tokenizer than {tokenizer or 'the bundled one'}"
            f": run `nextscale run {name} --until tokenize`"
        )

    images = TokenizedImages(dataset, tokens)
    if recipe.double_steps:
        # This raises if the images are too small, which would else show after the first stage.
        rng = np.random.default_rng(recipe.seed)
        images.draw(rng, rng, factor=2)
    register_logs([dataset.storage.path(tokens.table)], recipe.folder)
    train_decoder(recipe, tokenizer, images.draw, tokens.version)


class TokenizedImages:
    """A thread-safe sampler of training images with their codes. It skips held-out samples."""

    def __init__(self, dataset: Recipe, tokens: TableRecord) -> None:
        """List the token table's Parquet row groups, which are later read on demand."""
        self._dataset = dataset
        self._sources = {source.name: source for source in dataset.sources}
        self._held_out = read_held_out(dataset.storage, dataset.dataset)

        self._groups: list[tuple[str, int]] = []  # The file and index of each row group.
        sizes = []
        for part in range(len(tokens.parts)):
            with dataset.storage.open(tokens.path(part)) as file:
                metadata = pq.read_metadata(file)
            for group in range(metadata.num_row_groups):
                self._groups.append((tokens.path(part), group))
                sizes.append(metadata.row_group(group).num_rows)
        self._group_weights = np.array(sizes) / sum(sizes)

        # While one thread reads a row group, the others wait for the result.
        with_cache = cached(LRUCache[int, pa.Table](maxsize=2), condition=Condition())
        self._read = with_cache(self._read_group)

    def draw(
        self, rng: np.random.Generator, group_rng: np.random.Generator, factor: int
    ) -> TrainingImage:
        """Sample a random image with its codes and its caption.

        Images are never upsampled. An image that is too small or cannot be decoded is skipped.

        Args:
            rng: Chooses the image within a row group.
            group_rng: Chooses the row group. Calls with equal states share one cached read.
            factor: The image's resolution as a multiple of the resolution that was tokenized.

        Raises:
            ConfigError: If 1,000 attempts find no usable image.
        """
        group = int(group_rng.choice(len(self._groups), p=self._group_weights))
        rows = self._read(group)
        num_attempts = _MAX_FAILED if len(rows) else 0
        for _ in range(num_attempts):
            row = rows.slice(int(rng.integers(len(rows))), 1)
            source = self._sources[row["source"][0].as_py()]
            [loaded] = read_media(source, row).to_pylist()
            if loaded["error"] is not None:
                continue

            image = next(segment for segment in loaded["segments"] if segment["kind"] == "image")
            schedule = parse_schedule(image["schedule"])
            height, width = PAPER.image_size(schedule)
            height *= factor
            width *= factor
            try:
                rgb = pixels.decode(loaded["bytes"], 2 * max(height, width)).rgb
            except DecodeError:
                continue

            if rgb.shape[0] >= height and rgb.shape[1] >= width:
                codes = stored_input_codes(image)
                rgb = pixels.resize_crop(rgb, height, width)[0]
                caption = loaded["shown"] or ""
                return TrainingImage(schedule, codes, rgb, caption)

        raise ConfigError(
            f"no images of {factor} x the size of their codes were found in {len(rows):,} samples: "
            "check that the sources still exist, or set double_steps to 0"
        )

    def _read_group(self, number: int) -> pa.Table:
        """Read one Parquet row group of the tokens, and join it with the metadata of its samples.

        Each returned row has an image's location in its source, its caption in ``shown``, and its
        codes in ``segments``. Failed, text-only and held-out documents are left out.
        """
        storage = self._dataset.storage
        path, group = self._groups[number]
        with storage.open(path) as file:
            columns = ["sample_ids", "segments", "error", "task"]
            coded = pq.ParquetFile(file).read_row_group(group, columns=columns)

        coded = coded.filter(pc.and_(coded["error"].is_null(), pc.not_equal(coded["task"], "text")))
        is_held_out = pc.is_in(pc.list_element(coded["sample_ids"], 0), self._held_out)
        coded = coded.filter(pc.invert(is_held_out))

        ids = pc.list_element(coded["sample_ids"], 0)
        with catalog.connect(storage) as con:
            samples = look_up(con, self._dataset.dataset, ids.to_pylist())
        positions = pc.index_in(samples["sample_id"], ids)
        return samples.append_column("segments", coded["segments"].take(positions))
