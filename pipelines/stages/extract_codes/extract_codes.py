"""The stage `extract_codes`: multi-scale indices with self-correction targets (paper, 4).

The operator is `tokenize_offline.extract_codes`, and `tokenize_offline.correction` adds the noise.
"""

from nextscale.infra.sql.catalog_file import CATALOG, write_catalog
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_record
from nextscale.pipelines.stages.context import Documents, Run
from nextscale.pipelines.stages.extract_codes.calibrate_tokenizer import (
    calibrate_tokenizer,
    check_calibration,
)
from nextscale.pipelines.stages.extract_codes.token_tables import update_tokens
from nextscale.pipelines.stages.settings import CodeSettings


def extract_codes(run: Run[CodeSettings], documents: Documents) -> list[TableRecord]:
    """Tokenize the documents, and return a table for each noise variant.

    The result is empty if the run ends before this step, or if there is nothing to pack.
    """
    if "tokenize" not in run.steps:
        return []
    recipe = run.recipe
    record = documents.record
    if run.is_dry:
        return update_tokens(recipe, record, run.action)

    # Existing packs need an update even if no document is left, because their content is outdated.
    has_packs = load_record(recipe.storage, Tables.PACKS.of(recipe.tokens_name)) is not None
    has_documents = record.num_failed < record.num_rows
    if not has_packs and not has_documents and not record.row_filter.only_needed:
        return []

    if not recipe.storage.exists(CATALOG):  # Analysts need not wait for a first tokenization.
        write_catalog(recipe.storage)
    # For a `latent` tokenizer, warn if its calibration fits badly, or fit a missing one.
    check_calibration(recipe, record)
    calibrate_tokenizer(recipe, record)
    return update_tokens(recipe, record, run.action)
