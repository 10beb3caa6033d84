"""Rate generated images, and compare them with held-out and training images."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import ArrayLike, NDArray

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, encode_jpeg, to_struct
from nextscale.infra.plugins import load, wrap_error
from nextscale.infra.schema import ERROR_TYPE
from nextscale.infra.sql import databases
from nextscale.infra.sql.queries import scan, scan_files
from nextscale.infra.store.part_files import without_media
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.lab.reinforce.reward_operators import RewardOperators
from nextscale.operators.encoders import use_encoder, with_encoders
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.operator import apply, is_custom, needs_device, prepare_operators
from nextscale.pipelines.engine.table import load_input
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.document_pixels import require_pixels
from nextscale.tokenize_offline.codes import read_stored

Features = NDArray[np.float32]
_BATCH_ROWS = 64


class Example(NamedTuple):
    """An image of the dataset, with the text before it."""

    prompt: str
    image: Pixels


class ImageMeasures:
    """Scores and embeds images with the models in a recipe's ``evaluate`` section."""

    def __init__(self, recipe: Recipe, device: str = "auto") -> None:
        """Prepare the models to run on ``device``, unless the recipe names another one for them.

        Raises:
            ConfigError: If a model cannot be used.
        """
        section = recipe.evaluate
        default = (CaptionSimilarity(),) if recipe.encoder else ()
        chosen = default if section.operators is None else section.operators
        operators = tuple(
            _use_device(use_encoder(operator, recipe.encoder), device) for operator in chosen
        )
        self._raters = RewardOperators(operators=operators) if operators else None
        # `without_inputs` lists the operators that do not need the input images of an edit.
        if self._raters and len(self._raters.without_inputs) < len(operators):
            raise ConfigError(
                "evaluate.operators has an operator that needs input images: remove it, and rate "
                "edits with `nextscale edits score`"
            )

        embedding = ImageEmbedding(encoder=section.encoder or recipe.encoder)
        self._embedding = _use_device(embedding, device)
        self.encoder_name = self._embedding.encoder.model if self._embedding.encoder else "bundled"
        prepare_operators((*operators, self._embedding))
        self._function = load(section.function) if section.function else None

    def rate(self, images: Sequence[Pixels], prompts: Sequence[str]) -> dict[str, ArrayLike]:
        """Return the scores [n] of images for their prompts, by the name of the score.

        Raises:
            PluginError: If the user's ``evaluate.function`` fails.
        """
        scores: dict[str, ArrayLike] = {}
        if self._raters is not None:
            rated = self._raters.rate([encode_jpeg(image) for image in images], list(prompts))
            scores |= {name: np.array(values, np.float64) for name, values in rated.items()}

        if self._function is not None:
            try:
                for name, values in self._function(list(images), list(prompts)).items():
                    scores[name] = np.array(values, np.float64).reshape(len(images))
            except Exception as error:
                raise wrap_error("evaluate.function", error) from error
        return scores

    def features(self, images: Sequence[Pixels]) -> Features:
        """Embed images as unit vectors [n, d]."""
        batch = pa.table({"image": to_struct(images), "error": pa.nulls(len(images), ERROR_TYPE)})
        for operator in with_encoders([self._embedding]):
            batch = apply(operator, batch)
        vectors = np.array(batch["embedding"].to_pylist(), np.float32)
        unit: Features = vectors / np.linalg.norm(vectors, axis=1, keepdims=True)
        return unit

    def nearest(
        self, queries: Features, examples: Iterator[Example]
    ) -> tuple[Features, list[Pixels]]:
        """Find the most similar example for each unit vector in ``queries`` [n, d].

        Returns the cosines [n] and the nearest images. The examples are streamed in batches.
        """
        cosines = np.full(len(queries), -np.inf, np.float32)
        images = {}
        while True:
            batch = [example.image for example in islice(examples, _BATCH_ROWS)]
            if not batch:
                break
            products = queries @ self.features(batch).T
            for row in np.flatnonzero(products.max(axis=1) > cosines):
                cosines[row] = products[row].max()
                images[row] = batch[products[row].argmax()]
        return cosines, [images[row] for row in sorted(images)]


def _use_device(operator: Any, device: str) -> Any:
    """Return the operator with ``device`` instead of "auto". Custom operators stay unchanged."""
    if is_custom(operator):
        return operator

    encoder = operator.encoder
    if encoder:
        return replace(operator, encoder=_use_device(encoder, device))
    is_auto = needs_device(operator) and getattr(operator, "device", "") == "auto"
    return replace(operator, device=device) if is_auto else operator


def read_examples(
    recipe: Recipe, packs: TableRecord, limit: int, *, needs_prompt: bool = False
) -> Iterator[Example]:
    """Yield the opening text and the last image of packed documents.

    Args:
        recipe: The dataset's recipe.
        packs: The packs whose documents are read.
        limit: The maximum number of documents. The lowest ids, which are hashes, are chosen.
        needs_prompt: Whether to read only text-to-image documents.
    """
    storage = recipe.storage
    level = packs.metadata["level"]
    documents = load_input(storage, packs, Tables.DOCUMENTS.of(recipe.dataset))
    plan = scan_files(storage, packs.metadata["plan"])
    condition = "task = 't2i'" if needs_prompt else "task <> 'text'"
    with databases.borrow(storage) as con:
        ids = con.sql(f"""
            SELECT doc_id FROM {scan(storage, documents)} AS documents
            SEMI JOIN {plan} AS plan USING (doc_id)
            WHERE {condition} ORDER BY doc_id LIMIT {limit}
        """).to_arrow_table()

    for _, segments in read_documents(storage, documents, ids["doc_id"].to_pylist()):
        files = [segment["image"] for segment in segments if segment["image"]]
        if files:
            _, rgb = read_stored(files[-1], recipe.tokenizer.schedules, level)
            yield Example(segments[0]["text"] or "", rgb)


def read_documents(
    storage: Storage, documents: TableRecord, ids: Sequence[str]
) -> Iterator[tuple[str, list[dict[str, Any]]]]:
    """Yield (id, segments) for the documents with the given ids, in stored order."""
    for part in range(len(documents.parts)):
        stored = storage.read_table(without_media(documents.path(part)), ["doc_id"])["doc_id"]
        is_wanted = pc.is_in(stored, pa.array(ids, pa.string()))
        rows = pc.indices_nonzero(is_wanted).to_pylist()
        if rows:
            loaded = require_pixels(
                storage, documents, storage.read_rows(documents.path(part), rows)
            )
            for row in loaded.to_pylist():
                yield row["doc_id"], row["segments"] or []
