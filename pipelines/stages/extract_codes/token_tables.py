"""The phases that convert documents to text tokens and multi-scale visual codes."""

from dataclasses import replace
from functools import partial

from nextscale.infra.schema import FEATURES, TOKENS
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.migrations.default_tokenizer import refuse_bundled_codes
from nextscale.infra.tables.names import Tables, noise_variant_table
from nextscale.infra.tables.records import TableRecord, load_record, load_variants
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.engine.table import TableAction, materialize
from nextscale.pipelines.recipes.sections import Tokenize
from nextscale.pipelines.stages.extract_codes.document_inputs import DocumentInput
from nextscale.pipelines.stages.extract_codes.known_codes import find_known
from nextscale.pipelines.stages.extract_codes.token_phase import TokenPhase
from nextscale.pipelines.stages.settings import CodeSettings
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from nextscale.tokenize_offline.extract_features import ExtractFeatures
from nextscale.tokenize_offline.protocol import tokenizer_id
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale


def update_tokens(
    recipe: CodeSettings, documents: TableRecord, run: TableAction = materialize
) -> list[TableRecord]:
    """Apply ``run`` to the token table of each noise variant, and return their records.

    With several variants, images are encoded once, into ``features/<dataset>-<level>``. This table
    is only a cache: the tokens have the same bytes and fingerprints without it.
    """
    assert recipe.tokenize is not None
    phases = token_phases(recipe, documents)
    storage = recipe.storage
    features = []
    if len(phases) > 1:
        feature_phase = replace(
            phases[0],
            table=Tables.FEATURES.of(recipe.tokens_name),
            schema=FEATURES,
            operators=(ExtractFeatures.for_codes(recipe.tokenize.operator),),
            metadata={},
            reads_features=False,
        )
        features.append(run(storage, with_known(storage, feature_phase)))

    tokens = []
    while phases:  # A finished phase is dropped, because its operator holds the loaded tokenizer.
        tokens.append(run(storage, with_known(storage, phases.pop(0), *features)))
    return tokens


def with_known(storage: Storage, phase: Phase, *others: TableRecord) -> Phase:
    """Let a phase copy the results for unchanged images from its table, and from ``others``.

    Those are tables of features, or of tokens with the same visual codes.
    """
    latest = load_record(storage, phase.table)
    if latest and latest.fingerprint == phase.fingerprint:  # This spares reading the variants.
        return phase

    [documents] = phase.inputs
    [operator] = phase.operators
    assert isinstance(operator, ExtractCodes)
    # The format of the texts does not change the codes.
    formats = (replace(operator, chat=is_chat) for is_chat in (False, True))
    specs = {replace(phase, operators=(item,)).row_spec for item in formats}
    own = [latest, *load_variants(storage, phase.table)]
    results = [*(record for record in own if record and record.row_spec in specs), *others]
    return replace(phase, input=DocumentInput(documents, find_known(results)))


def token_phases(recipe: CodeSettings, documents: TableRecord) -> list[TokenPhase]:
    """Return the phases that tokenize the documents: one for each of ``tokenize.noise_variants``.

    The first one writes ``tokens/<dataset>-<level>``. The other tables differ from it only in the
    noise of self-correction.
    """
    section = recipe.tokenize
    assert section is not None
    if not recipe.names_tokenizer and recipe.tokenizer != Nextscale():
        bundled_id = partial(tokenizer_id, Nextscale())
        refuse_bundled_codes(recipe.storage, Tables.TOKENS.of(recipe.tokens_name), bundled_id)
    pool = _choose_pool(recipe, section)

    phases = []
    for number in range(section.noise_variants):
        operator = replace(section.operator, noise_variant=section.operator.noise_variant + number)
        phase = TokenPhase(
            table=noise_variant_table(recipe.tokens_name, number),
            key="doc_id",
            schema=TOKENS,
            input=DocumentInput(documents),
            num_parts=len(documents.parts),
            operators=(operator,),
            pool=pool,
            inputs=(documents,),
            metadata=operator.metadata,
            has_images=recipe.has_images,
            reads_features=section.noise_variants > 1,
        )
        phases.append(phase)
    return phases


def _choose_pool(recipe: CodeSettings, section: Tokenize) -> Pool:
    """Return the worker settings for tokenizing, with a default for ``gpu_batch_rows``.

    A forward pass only takes images of one aspect ratio, and is padded if there are too few. A GPU
    worker therefore receives the documents for several passes at once (``gpu_images`` images).
    """
    pool = section.pool
    if not recipe.has_images:
        return replace(pool, num_gpus=0)
    num_documents = max(pool.batch_rows, section.operator.gpu_images // recipe.images_per_document)
    return replace(pool, gpu_batch_rows=pool.gpu_batch_rows or num_documents)
