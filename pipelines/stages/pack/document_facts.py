"""The facts about each packed document from which `count_mix` computes the mix.

They are stored with the document's version, because its tokens may be gone when it is counted.
"""

from dataclasses import dataclass

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nextscale.infra.sequence.schedules import parse_schedule
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import TableRecord, load_operators, load_record
from nextscale.pipelines.decisions import snapshot
from nextscale.pipelines.stages.pack.blocks import Block
from nextscale.pipelines.stages.pack.spec import PackComponent
from nextscale.pipelines.stages.recaption.choices import usable_variants, variant_conditions

_STYLES = pa.list_(pa.struct([("style", pa.string()), ("weight", pa.float64())]))
_SEGMENT_COLUMNS = [f"segments.list.element.{name}" for name in ("role", "schedule", "sampled")]


@dataclass(frozen=True)
class StyledCaptions:
    """The captions of a dataset that mixes several styles."""

    paths: dict[str, str]  # The file of each part, by the name of its block.
    conditions: tuple[str, ...]  # The rules that a variant must pass to reach its document.

    def of_block(self, block: Block) -> "StyledCaptions | None":
        """Return only the part that a block's task reads."""
        path = self.paths.get(block.name)
        return StyledCaptions({block.name: path}, self.conditions) if path else None


def load_upstream(storage: Storage, component: PackComponent, kind: Tables) -> TableRecord | None:
    """Return the table of one kind from which a component's tokens derive, if there is one."""
    inputs = component.tokens.inputs
    table = next(filter(kind.includes, inputs), None)
    return load_record(storage, table, inputs[table]) if table else None


def find_styled_captions(storage: Storage, component: PackComponent) -> StyledCaptions | None:
    """Return a component's captions, or None if they have no styles."""
    captions = load_upstream(storage, component, Tables.CAPTIONS)
    operators = load_operators(storage, captions) if captions else []
    if captions is None or not any(operator.get("styles") for operator in operators):
        return None
    conditions: tuple[str, ...] = ()
    if component.dataset and len(component.decisions) > 1:
        rules = snapshot.rules(storage, component.dataset, "caption_decisions")
        conditions = variant_conditions(rules)
    names = (part.origin.replace("/", ".") for part in captions.parts)
    return StyledCaptions(dict(zip(names, captions.paths(), strict=True)), conditions)


def read_facts(storage: Storage, block: Block, captions: StyledCaptions | None) -> pa.Table:
    """Return a row for each document of a block.

    The columns are ``task``, the ``styles`` of its captions with their weights, and the
    ``num_codes`` and ``num_sampled`` codes of its target images.
    """
    rows = block.read(storage, ["task", "sample_ids", *_SEGMENT_COLUMNS])
    first_ids = pc.list_element(
        pc.list_slice(rows["sample_ids"], 0, 1, return_fixed_size_list=True), 0
    )

    def look_up(table: pa.Table, column: str) -> pa.ChunkedArray:
        return table[column].take(pc.index_in(first_ids, table["sample_id"].combine_chunks()))

    styles = pa.nulls(len(rows), _STYLES)
    if captions is not None:
        stored = storage.read_table(captions.paths[block.name], ["sample_id", "style", "variants"])
        several = usable_variants(stored, captions.conditions, "style")
        pairs = zip(first_ids.to_pylist(), look_up(stored, "style").to_pylist(), strict=True)
        values = [several.get(id_) or [{"style": style, "weight": 1.0}] for id_, style in pairs]
        styles = pa.array(values, _STYLES)

    facts = {"task": rows["task"], "styles": styles}
    return pa.table(facts | _count_codes(rows["segments"].combine_chunks()))


def _count_codes(documents: pa.ListArray) -> dict[str, np.ndarray]:
    """Return for each list of segments the codes of its target images, and the sampled ones."""
    segments = documents.flatten()
    is_target = pc.equal(segments.field("role"), "target").fill_null(False)
    document_of_image = pc.list_parent_indices(documents).filter(is_target).to_numpy()
    images = segments.filter(is_target)

    schedules = images.field("schedule").dictionary_encode()
    sizes = np.array([parse_schedule(text).num_codes for text in schedules.dictionary.to_pylist()])
    num_codes = np.bincount(document_of_image, sizes[schedules.indices.to_numpy()], len(documents))

    by_scale = images.field("sampled")
    document_of_scale = document_of_image[pc.list_parent_indices(by_scale).to_numpy()]
    num_sampled = np.bincount(document_of_scale, by_scale.flatten().to_numpy(), len(documents))
    return {"num_codes": num_codes.astype(np.int32), "num_sampled": num_sampled.astype(np.int32)}
