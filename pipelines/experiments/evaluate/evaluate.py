"""``nextscale model evaluate MODEL RECIPE``: measure an exported model on the held-out samples.

The results are the table ``evaluations/<model>`` and a page. Their intervals cover the choice of
documents and samples, but not the seed of the training.
"""

import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import numpy as np

from nextscale.infra.errors import ConfigError, ConfirmationError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.intervals import Estimate, estimate_mean, estimate_mmd
from nextscale.infra.schema import EVALUATIONS, digest
from nextscale.infra.sql import catalog
from nextscale.infra.sql.queries import scan
from nextscale.infra.tables import leases
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record, row_spec
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.engine.whole_table import write_results
from nextscale.pipelines.experiments.evaluate.images import ImageMeasures, read_examples
from nextscale.pipelines.pages import html
from nextscale.pipelines.pages.templates import TEMPLATES
from nextscale.pipelines.pages.thumbnails import thumbnail
from nextscale.pipelines.phases.train.trained_model import Generation, TrainedModel
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.trainer.evaluate import Key, held_out_losses, read_packed

MAX_SHOWN = 48  # samples on the page


class Shown(NamedTuple):
    """A generated image and its nearest training image."""

    prompt: str
    image: Pixels
    nearest: Pixels
    cosine: float


@dataclass(frozen=True)
class Evaluation:
    """The results by measure, grouping and group, and the path of their page."""

    results: dict[Key, Estimate]
    page: str


def load_model(
    folder: str, recipe: Recipe | None, tokenizer: str, vocabulary: str, decoder: str, device: str
) -> TrainedModel:
    """Return a `TrainedModel`, by default with the tokenizer and the vocabulary of the recipe."""
    operator = recipe.tokenize.operator if recipe and recipe.tokenize else None
    visual = tokenizer or (operator.tokenizer if operator else "")
    vocabulary = vocabulary or (operator.vocabulary if operator else "")
    return TrainedModel(folder, visual, vocabulary, decoder, device)


def result_lines(evaluation: Evaluation) -> Iterator[str]:
    """Yield the results as the lines of a table, and the path of the page."""
    yield f"{'measure':<30} {'of':<22} {'value':>9}   95% interval"
    for (measure, grouping, group), (value, low, high, count) in evaluation.results.items():
        interval = "" if low is None else f"{low:.3f} to {high:.3f}"
        label = group if grouping == "images" else f"{grouping} {group}"
        yield f"{measure:<30} {label:<22} {value:>9.3f}   {interval:<20} n = {count:,}"
    yield f"page  {evaluation.page}"


def evaluate(
    model: TrainedModel,
    recipe: Recipe,
    name: str,
    settings: Generation,
    prompts: Sequence[str] = (),
    yes: bool = False,
) -> Evaluation:
    """Measure a model, and write the table and the page.

    Raises ConfigError before any work. Without ``yes``, this includes a ConfirmationError if
    ``name`` has the results of another model, or of other settings or data.
    """
    storage, started, name = recipe.storage, time.time(), re.sub(r"[^\w-]+", "-", name)
    if not recipe.hold_out:
        raise ConfigError(
            f"dataset {recipe.dataset} has no held-out samples: add `hold_out: 0.02` to its "
            "recipe, and pack and train again"
        )
    training, validation = (
        load_existing(storage, Tables.PACKS.of(packs), "run `nextscale pack` first")
        for packs in (recipe.tokens_name, recipe.validation_name)
    )
    for key in ("tokenizer_id", "vocabulary_id"):
        if validation.metadata[key] != getattr(model.metadata, key):
            raise ConfigError(
                f"{validation.table} has the {key} {validation.metadata[key]}, the model has "
                f"{getattr(model.metadata, key)}: pack again"
            )
    measures = ImageMeasures(recipe, str(model.device))
    settings = replace(settings, level=settings.level or validation.metadata["level"])
    table = Tables.EVALUATIONS.of(name)
    spec = {
        "model": model.hash_weights(),
        "sampling": replace(settings, batch_size=Generation.batch_size),
        "prompts": digest(*prompts),
        "evaluate": recipe.evaluate,
        "packs": (training.version, validation.version),
    }
    if not yes and (stored := load_record(storage, table)) and stored.row_spec != row_spec(spec):
        raise ConfirmationError(
            f"this would replace {table}, which has the results of another model, or of other "
            "settings or data",
            "choose another --name",
        )
    with leases.use_workspace(storage):
        results = _measure_losses(model, recipe, validation)
        of_images, shown = _measure_images(
            model, recipe, measures, (training, validation), settings, prompts
        )
        results |= of_images
        rows = [("/".join(key), *key, *estimate) for key, estimate in results.items()]
        write_results(storage, table, EVALUATIONS, rows, spec, (validation,), started)
        catalog.write_catalog(storage)
        page = html.render(
            TEMPLATES,
            "evaluation.html",
            model=name,
            step=model.metadata.step,
            settings=settings,
            encoder=measures.encoder_name,
            results=results,
            shown=[(s.prompt, thumbnail(s.image), thumbnail(s.nearest), s.cosine) for s in shown],
        )
        return Evaluation(results, html.write_page(storage.path(f"evaluation-{name}.html"), page))


def _measure_losses(
    model: TrainedModel, recipe: Recipe, validation: TableRecord
) -> dict[Key, Estimate]:
    storage = recipe.storage
    documents = read_packed(storage.path(validation.table), recipe.evaluate.num_documents)
    stored, decisions = (
        scan(storage, load_existing(storage, kind.of(recipe.dataset)))
        for kind in (Tables.DOCUMENTS, Tables.DECISIONS)
    )
    with catalog.connect(storage, views=False) as con:
        topics = con.execute(
            f"SELECT doc_id, topic FROM {stored} AS d JOIN {decisions} AS s "
            "ON sample_ids[1] = sample_id WHERE doc_id IN (SELECT unnest(?))",
            [[document.doc_id for document in documents]],
        ).fetchall()
    losses = held_out_losses(model.network, documents, dict(topics))
    return {key: mean for key in sorted(losses) if (mean := estimate_mean(losses[key]))}


def _measure_images(
    model: TrainedModel,
    recipe: Recipe,
    measures: ImageMeasures,
    packs: tuple[TableRecord, TableRecord],
    settings: Generation,
    prompts: Sequence[str],
) -> tuple[dict[Key, Estimate], list[Shown]]:
    """Compare generated images with held-out ones, if there are text-to-image documents.

    The same measures of real images and of their reconstructions show what a model can reach.
    """
    (training, validation), section = packs, recipe.evaluate
    held_out = list(read_examples(recipe, validation, section.num_images, needs_prompt=True))
    captions, real = [e.prompt for e in held_out], [e.image for e in held_out]
    # Other images than the held-out ones, because the MMD needs independent sets.
    others = list(read_examples(recipe, training, section.num_images, needs_prompt=True))
    if min(len(real), len(others)) < 3:
        return {}, []
    prompts, originals = prompts or captions, [example.image for example in others]
    generated = [np.asarray(parts[-1]) for parts in model.stream(prompts, settings)]
    reconstructed = [
        model.decode_image(model.encode_image(i, training.metadata["level"])) for i in originals
    ]
    real_features = measures.features(real)
    results: dict[Key, Estimate | None] = {}
    features = {}
    for group, images, texts in (
        ("generated", generated, prompts),
        ("reconstructed", reconstructed, [example.prompt for example in others]),
        ("real", originals, [example.prompt for example in others]),
    ):
        for name, scores in measures.rate(images, texts).items():
            results[name, "images", group] = estimate_mean(scores)
        features[group] = measures.features(images)
        if len(images) >= 3:
            results["mmd", "images", group] = estimate_mmd(features[group], real_features)
    # The reconstructions are those of training images, so they show what memorisation would be.
    queries = features | {"real": real_features}
    examples = read_examples(recipe, training, section.num_training_images)
    cosines, nearest = measures.nearest(np.concatenate(list(queries.values())), examples)
    ends = np.cumsum([len(rows) for rows in queries.values()])
    for group, values in zip(queries, np.split(cosines, ends[:-1]), strict=True):
        results["nearest_training_cosine", "images", group] = estimate_mean(values)
    shown = list(map(Shown, prompts, generated, nearest, cosines.tolist()))
    most_similar = sorted(shown[MAX_SHOWN // 2 :], key=lambda sample: -sample.cosine)
    ordered = {key: result for key in sorted(results) if (result := results[key])}
    return ordered, (shown[: MAX_SHOWN // 2] + most_similar)[:MAX_SHOWN]
