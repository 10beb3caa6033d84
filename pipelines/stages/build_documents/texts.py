"""The pipeline that `nextscale curate` runs for recipes with `media: text` (paper, section 5.5).

texts, instructions and chats -> samples -> scores -> decisions -> documents
"""

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import DOCUMENTS
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.text.text_document import TextDocument
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.table import TableAction, materialize
from nextscale.pipelines.recipes.texts import TextRecipe
from nextscale.pipelines.sources.first_samples import first_media
from nextscale.pipelines.sources.index import Listings
from nextscale.pipelines.sources.parts import dataset_parts
from nextscale.pipelines.stages.inputs import KeptInput
from nextscale.pipelines.stages.score import score as flow
from nextscale.tokenize_offline import text


def curate(
    recipe: TextRecipe, run: TableAction = materialize, listings: Listings | None = None
) -> TableRecord:
    """Update all tables from the samples to the documents, and return the documents' record.

    Args:
        recipe: The dataset's recipe.
        run: The action to apply to each table. By default, it computes outdated tables.
        listings: The files of each source, if they have already been listed.
    """
    samples = flow.index_sources(recipe, run, listings)
    curated = flow.score_and_decide(recipe, samples, run)
    return run(recipe.storage, document_phase(recipe, curated))


def check_inputs(recipe: TextRecipe) -> Listings:
    """Check the model weights, workspace and sources, and return the files of each source.

    Raises:
        ConfigError: If any of them is unusable, or if a source starts with a chat but the
            vocabulary lacks the special tokens for chats.
    """
    listings = flow.check_workspace(recipe)
    if recipe.tokenize is None:
        return listings
    supports_chats = text.load(recipe.tokenize.operator.vocabulary).turn_tokens is not None
    if supports_chats:
        return listings

    for source in recipe.sources:
        first_sample = first_media(source, listings[source.name])
        if first_sample is not None and first_sample.startswith(b'{"messages"'):
            raise ConfigError(
                f"source `{source.name}` contains chats, but the vocabulary of tokenize.operator "
                f"has no {text.TURN_START}: use another vocabulary, or the default, Qwen2.5's"
            )
    return listings


def document_phase(recipe: TextRecipe, curated: flow.Curated) -> Phase:
    """Return the phase that writes one training document for each kept text or chat."""
    section = recipe.documents
    parts = dataset_parts(recipe.sources, curated.samples, recipe.samples_per_part)
    return Phase(
        table=Tables.DOCUMENTS.of(recipe.dataset),
        key="doc_id",
        schema=DOCUMENTS,
        input=KeptInput(parts, curated.decisions, document=(recipe.dataset, "text")),
        num_parts=len(parts),
        operators=(TextDocument(section.loss_on),),
        pool=section.pool,
        inputs=(*curated.samples, curated.decisions),
        spec={"dataset": recipe.dataset},
        metadata={"dataset": recipe.dataset},
    )


PIPELINE = flow.Pipeline[TextRecipe](flow.check_scores, check_inputs, curate)
