"""Tokenize a component's documents as chats, with the image codes that exist already."""

from collections.abc import Sequence
from dataclasses import replace

from nextscale.infra.errors import ConfigError
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.stages.extract_codes.token_tables import token_phases, with_known
from nextscale.tokenize_offline import text


def chat_recipe(recipe: Recipe) -> Recipe:
    """Derive a recipe that tokenizes documents as chats, into ``tokens/<dataset>-chat-<level>``.

    Raises ConfigError if the text vocabulary lacks the special tokens of ChatML.
    """
    assert recipe.tokenize is not None
    operator = replace(recipe.tokenize.operator, chat=True)
    section = replace(recipe.tokenize, operator=operator)
    chats = replace(recipe, dataset=f"{recipe.dataset}-chat", tokenize=section)
    if text.load(section.operator.vocabulary).turn_tokens is None:
        raise ConfigError(
            f"`chat` needs {text.TURN_START}, which the vocabulary {section.operator.vocabulary} "
            "does not have: remove it, or use another tokenize.operator.vocabulary"
        )
    return chats


def chat_phases(
    recipe: Recipe, documents: TableRecord, tokens: Sequence[TableRecord]
) -> list[Phase]:
    """Return the phases that tokenize the documents as chats, reusing existing image codes.

    ``tokens`` are the tables that `token_phases` has written. No image is encoded, so the phases
    need no GPU.
    """
    phases = []
    for phase, known in zip(token_phases(chat_recipe(recipe), documents), tokens, strict=True):
        cpu_pool = replace(phase.pool, num_gpus=0)
        phases.append(replace(with_known(recipe.storage, phase, known), pool=cpu_pool))
    return phases
