"""``nextscale model evaluate MODEL RECIPE``: measure an exported model on the held-out samples.

The results are the table ``evaluations/<model>`` and an HTML page. Their confidence intervals cover
the choice of documents and samples, but not the variation between training seeds.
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
from nextscale.infra.schema import digest
from nextscale.infra.sql import databases
from nextscale.infra.sql.catalog_file import write_catalog
from nextscale.infra.sql.queries import scan
from nextscale.infra.tables import leases
from nextscale.infra.tables.model_schemas import EVALUATIONS
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record, row_spec
from nextscale.lab.evaluate.held_out_loss import Key, held_out_losses, read_packed
from nextscale.lab.evaluate.images import ImageMeasures, read_examples
from nextscale.lab.results_table import write_results
from nextscale.lab.sampling.trained_model import Generation, TrainedModel
from nextscale.lab.templates import TEMPLATES
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.tools.pages import html
from nextscale.tools.pages.thumbnails import thumbnail

MAX_SHOWN = 48  # Number of generated images on the page.
_MIN_IMAGES = 3  # The maximum mean discrepancy (MMD) is not estimated from fewer images.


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
    """Load an exported model with its tokenizers.

    Args:
        folder: The exported model's folder.
        recipe: An optional recipe that provides the default tokenizer and vocabulary.
        tokenizer: The image tokenizer, or "" for the default.
        vocabulary: The text vocabulary, or "" for the default.
        decoder: The folder of a diffusion decoder, or "" for none.
        device: The device to run on.
    """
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
    """Measure a model's held-out losses and generated images, and write a table and an HTML page.

    Args:
        model: The model to evaluate.
        recipe: The recipe of a packed dataset with held-out samples.
        name: The name for the table ``evaluations/<name>`` and for the page.
        settings: The sampling settings.
        prompts: The prompts to generate images for. The default is the held-out captions.
        yes: Whether to replace results that come from another model, other settings or other data.

    Raises:
        ConfigError: Before any work, if the held-out packs are missing or do not match the model.
        ConfirmationError: If different results would be replaced, and ``yes`` is not set.
    """
    storage = recipe.storage
    started = time.time()
    name = re.sub(r"[^\w-]+", "-", name)
    if not recipe.hold_out:
        raise ConfigError(
            f"dataset {recipe.dataset} has no held-out samples: add `hold_out: 0.02` to its "
            "recipe, and pack and train again"
        )

    advice = "run `nextscale pack` first"
    training = load_existing(storage, Tables.PACKS.of(recipe.tokens_name), advice)
    advice += ", with a `hold_out` that selects some documents"
    validation = load_existing(storage, Tables.PACKS.of(recipe.validation_name), advice)
    for key in ("tokenizer_id", "vocabulary_id"):
        if validation.metadata[key] != getattr(model.metadata, key):
            raise ConfigError(
                f"{validation.table} has the {key} {validation.metadata[key]}, the model has "
                f"{getattr(model.metadata, key)}: pack again"
            )

    measures = ImageMeasures(recipe, str(model.device))
    settings = settings.with_defaults(model.network)
    settings = replace(settings, level=settings.level or validation.metadata["level"])
    table = Tables.EVALUATIONS.of(name)
    spec = {
        "model": model.hash_weights(),
        # The batch size is reset, so that changing it does not count as another evaluation.
        "sampling": replace(settings, batch_size=Generation.batch_size),
        "prompts": digest(*prompts),
        "evaluate": recipe.evaluate,
        "packs": (training.version, validation.version),
    }
    stored = None if yes else load_record(storage, table)
    if stored and stored.row_spec != row_spec(spec):
        raise ConfirmationError(
            f"this would replace {table}, which has the results of another model, or of other "
            "settings or data",
            "choose another --name",
        )

    with leases.use_workspace(storage):
        results = _measure_losses(model, recipe, validation)
        image_results, shown = _measure_images(
            model, recipe, measures, training, validation, settings, prompts
        )
        results |= image_results

        rows = [("/".join(key), *key, *estimate) for key, estimate in results.items()]
        write_results(storage, table, EVALUATIONS, rows, spec, (validation,), started)
        write_catalog(storage)
        page = html.render(
            TEMPLATES,
            "evaluation.html",
            model=name,
            step=model.metadata.step,
            settings=settings,
            encoder=measures.encoder_name,
            results=results,
            shown=[
                (prompt, thumbnail(image), thumbnail(nearest), cosine)
                for prompt, image, nearest, cosine in shown
            ],
        )
        return Evaluation(results, html.write_page(storage.path(f"evaluation-{name}.html"), page))


def _measure_losses(
    model: TrainedModel, recipe: Recipe, validation: TableRecord
) -> dict[Key, Estimate]:
    """Return the mean losses on the validation packs with confidence intervals, also per topic."""
    storage = recipe.storage
    documents = read_packed(storage.path(validation.table), recipe.evaluate.num_documents)

    stored = scan(storage, load_existing(storage, Tables.DOCUMENTS.of(recipe.dataset)))
    decisions = scan(storage, load_existing(storage, Tables.DECISIONS.of(recipe.dataset)))
    with databases.borrow(storage) as con:
        topics = con.execute(
            f"SELECT doc_id, topic FROM {stored} AS d JOIN {decisions} AS s "
            "ON sample_ids[1] = sample_id WHERE doc_id IN (SELECT unnest(?))",
            [[document.doc_id for document in documents]],
        ).fetchall()

    losses = held_out_losses(model.network, documents, dict(topics))
    means = {key: estimate_mean(losses[key]) for key in sorted(losses)}
    return {key: mean for key, mean in means.items() if mean}


def _measure_images(
    model: TrainedModel,
    recipe: Recipe,
    measures: ImageMeasures,
    training: TableRecord,
    validation: TableRecord,
    settings: Generation,
    prompts: Sequence[str],
) -> tuple[dict[Key, Estimate], list[Shown]]:
    """Generate images, and measure their scores, distance to held-out images, and memorisation.

    Real images and their tokenizer reconstructions get the same measures, which shows the best that
    a model can reach. Returns the results and examples for the page. Both are empty if the packs
    have too few text-to-image documents.
    """
    section = recipe.evaluate
    held_out = list(read_examples(recipe, validation, section.num_images, needs_prompt=True))
    # The real images for comparison are training images, because the MMD needs independent sets.
    trained_on = list(read_examples(recipe, training, section.num_images, needs_prompt=True))
    if min(len(held_out), len(trained_on)) < _MIN_IMAGES:
        return {}, []

    prompts = prompts or [example.prompt for example in held_out]
    # Each output is a list of texts and images, which ends with the generated image.
    generated = [np.asarray(parts[-1]) for parts in model.stream(prompts, settings)]
    originals = [example.image for example in trained_on]
    level = training.metadata["level"]
    reconstructed = [model.decode_image(model.encode_image(image, level)) for image in originals]

    held_out_features = measures.features([example.image for example in held_out])
    results: dict[Key, Estimate | None] = {}
    features = {}
    for group, images, texts in (
        ("generated", generated, prompts),
        ("reconstructed", reconstructed, [example.prompt for example in trained_on]),
        ("real", originals, [example.prompt for example in trained_on]),
    ):
        for name, scores in measures.rate(images, texts).items():
            results[name, "images", group] = estimate_mean(scores)
        features[group] = measures.features(images)
        if len(images) >= _MIN_IMAGES:
            results["mmd", "images", group] = estimate_mmd(features[group], held_out_features)

    # Find the nearest training images. The reconstructed training images show what memorisation
    # would look like, and the held-out images show what its absence would look like.
    queries = features | {"real": held_out_features}
    examples = read_examples(recipe, training, section.num_training_images)
    cosines, nearest = measures.nearest(np.concatenate(list(queries.values())), examples)
    ends = np.cumsum([len(rows) for rows in queries.values()])
    for group, values in zip(queries, np.split(cosines, ends[:-1]), strict=True):
        results["nearest_training_cosine", "images", group] = estimate_mean(values)

    # The generated images are the first queries, so `zip` drops the results of the other groups.
    shown = [
        Shown(*fields)
        for fields in zip(prompts, generated, nearest, cosines.tolist(), strict=False)
    ]
    # Half of the page shows the first images. The other half shows the likeliest memorised ones.
    half = MAX_SHOWN // 2
    most_similar = sorted(shown[half:], key=lambda sample: -sample.cosine)
    estimates = {key: result for key, result in sorted(results.items()) if result}
    return estimates, shown[:half] + most_similar[:half]
