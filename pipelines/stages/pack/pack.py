"""The stage `pack`: WebDataset shards of packs that cost about the same number of FLOPs.

`write_packs` lists the steps, `packing.cost` has the cost model, and `packing.plan` the planner.
"""

import logging
from collections.abc import Sequence
from dataclasses import replace

from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import VALIDATION_SUFFIX, Tables
from nextscale.infra.tables.records import TableRecord, hide_table, load_record
from nextscale.packing.cost import ModelShape
from nextscale.packing.cost_model import TRAINED, cost_coefficients
from nextscale.pipelines.engine.table import is_up_to_date, stored
from nextscale.pipelines.recipes.training import train_config
from nextscale.pipelines.stages.context import Documents, Run
from nextscale.pipelines.stages.pack.count_mix import write_mix
from nextscale.pipelines.stages.pack.noise_variants import vocabulary_of
from nextscale.pipelines.stages.pack.selection import has_documents
from nextscale.pipelines.stages.pack.spec import PackComponent, count_text_ids
from nextscale.pipelines.stages.pack.write_packs import PackTable, code_dim_of
from nextscale.pipelines.stages.settings import PackSettings
from nextscale.tokenize_offline.tokenizers.latent import Latent

logger = logging.getLogger(__name__)


def pack(run: Run[PackSettings], documents: Documents, tokens: Sequence[TableRecord]) -> None:
    """Update the training packs and the validation packs, unless the run ends before this step.

    ``tokens`` contains the token table, followed by its noise variants.
    """
    if "pack" not in run.steps or not tokens:
        return
    recipe = run.recipe
    selection = load_selection(recipe)
    if not run.are_current(*tokens, *documents.decisions, *selection, *documents.held_out):
        return
    packs = pack_table(recipe, documents, *tokens)
    run.update(packs)
    validation = validation_packs(recipe.validation_name, packs)
    has_validation = bool(recipe.hold_out) and not _is_empty(recipe.storage, validation)
    if has_validation:
        run.update(validation)
    if run.is_dry:
        return
    finish_packs(recipe.storage, packs, validation if has_validation else None)
    if recipe.hold_out and not has_validation:
        logger.warning(
            f"  warning: hold_out is {recipe.hold_out}, which selects none of the documents, so "
            "there are no validation packs: raise it if you need them"
        )


def finish_packs(storage: Storage, training: PackTable, validation: PackTable | None) -> None:
    """Store the mix of up-to-date packs. Without ``validation``, hide earlier validation packs."""
    if validation is None:  # They may contain documents that are now trained on.
        hide_table(storage, training.table + VALIDATION_SUFFIX)
    write_mix(storage, training, validation)


def pack_table(
    recipe: PackSettings, documents: Documents, tokens: TableRecord, *noise_variants: TableRecord
) -> PackTable:
    """Describe a dataset's packs, balanced by the recipe's cost model, without writing them."""
    pack = recipe.pack
    assert pack is not None

    shape = _trained_shape(recipe, tokens) if pack.cost_model == TRAINED else None
    coefficients = cost_coefficients(
        pack.cost_model, vocabulary_of(tokens), pack.checkpointing, shape
    )

    name = recipe.tokens_name
    component = PackComponent(
        name,
        tokens,
        noise_variants,
        documents.decisions,
        pack.repeats,
        held_out=documents.held_out,
        where=load_selection(recipe),
        is_complete=recipe.has_selection,
    )
    return PackTable(
        name,
        (component,),
        pack.packing,
        coefficients,
        pack.slicing,
        tokenizer=recipe.tokenizer,
        append=pack.mode == "append",
        outdated=pack.outdated,
    )


def load_selection(recipe: PackSettings) -> tuple[TableRecord, ...]:
    """Return the selection of a recipe's packs, or nothing if it has none or has not run yet."""
    table = Tables.COMPONENT_DECISIONS.of(recipe.tokens_name)
    record = load_record(recipe.storage, table) if recipe.has_selection else None
    return (record,) if record else ()


def _trained_shape(recipe: PackSettings, tokens: TableRecord) -> ModelShape:
    """Return the shape of the model that the recipe's ``train`` section trains on these tokens."""
    settings = train_config(recipe)
    assert settings is not None  # The recipe has been validated.
    if settings.initialise_from is not None:
        from nextscale.trainer.pretrained import with_initial_shape  # This imports PyTorch.

        settings = with_initial_shape(settings)

    vocabulary = vocabulary_of(tokens)
    if settings.restrict_text_vocabulary:
        vocabulary = replace(vocabulary, text_size=count_text_ids(recipe.storage, tokens))
    is_latent = isinstance(recipe.tokenizer, Latent)
    return settings.model.shape(vocabulary, code_dim_of(recipe.tokenizer), is_latent)


def validation_packs(name: str, training: PackTable) -> PackTable:
    """Describe the validation packs that go with the ``training`` packs.

    They contain each validation document once, and always with its prompt.
    """
    components = tuple(component.validation for component in training.components)
    return replace(
        training,
        name=name,
        components=components,
        slicing=replace(training.slicing, drop_captions=0.0),
        num_tokens=None,
        exclude=(),
        append=False,
    )


def _is_empty(storage: Storage, validation: PackTable) -> bool:
    """Return whether a dataset's validation packs would have no document."""
    if is_up_to_date(validation, stored(storage, validation)):
        return False
    [component] = validation.components
    return not has_documents(storage, component, validation.packing.token_cap)
