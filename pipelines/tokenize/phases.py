"""Documents -> text tokens and multi-scale visual codes."""

from dataclasses import replace

from nextscale.infra.schema import TOKENS
from nextscale.infra.tables.records import TableRecord
from nextscale.pipelines.curate.inputs import DocumentInput
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.pack.noise_variants import noise_variant_table
from nextscale.pipelines.recipes.recipe import Recipe


def token_phases(recipe: Recipe, documents: TableRecord) -> list[Phase]:
    """Return the phases that tokenize the documents: one for each of ``tokenize.noise_variants``.

    They write ``tokens/<dataset>-<level>``, which differ only in the noise of self-correction.
    """
    section = recipe.tokenize
    assert section is not None
    phases = []
    for number in range(section.noise_variants):
        operator = replace(section.operator, noise_variant=section.operator.noise_variant + number)
        phase = Phase(
            table=noise_variant_table(recipe.tokens_name, number),
            key="doc_id",
            schema=TOKENS,
            input=DocumentInput(documents),
            num_parts=len(documents.parts),
            operators=(operator,),
            pool=section.pool if recipe.level else replace(section.pool, num_gpus=0),  # for texts
            inputs=(documents,),
            metadata=operator.metadata,
        )
        phases.append(phase)
    return phases
