"""Content, attention mask and cost of one pack as an HTML page.

Texts are decoded from their ids and images from their codes. The pack is read as the trainer reads
it, including the check of its checksum.
"""

import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError, PackError
from nextscale.infra.sequence.layout import Image, Segment, Text, count, layout
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, run_of
from nextscale.packing.cost import Coefficients, cost
from nextscale.packing.members import Document
from nextscale.packing.packs import open_packs, read_pack
from nextscale.pipelines.engine.table import build_described
from nextscale.pipelines.pages import html
from nextscale.pipelines.pages.templates import TEMPLATES
from nextscale.pipelines.phases.train.trained_model import calibrated_tokenizer
from nextscale.pipelines.reports.contact_sheets import image_uri, shrink
from nextscale.pipelines.reports.inspect import pack_drawing
from nextscale.tokenize_offline import codes, text
from nextscale.tokenize_offline.protocol import (
    Network,
    VisualTokenizer,
    parse_tokenizer,
    tokenizer_id,
)
from nextscale.tokenize_offline.text import TextTokenizer

T = TypeVar("T")

SIDE = 360  # pixels of an image's longer side
TEXT_CHARACTERS = 4_000
MAX_IMAGES = 200  # browsers are slow with more


class ShownSegment(NamedTuple):
    """A segment of a document: a text, or an image that is decoded from both kinds of codes."""

    number: int  # in the complete document, of which the pack may contain a part
    about: str
    text: str | None = None
    input_uri: str | None = None
    target_uri: str | None = None
    note: str = ""


class Member(NamedTuple):
    """A document of the pack."""

    document: Document
    num_tokens: int
    num_loss: int
    num_pairs: int
    cost: float | None
    share: float  # of the pack's cost, or of its tokens if the cost model is unknown
    parts: list[ShownSegment]

    @property
    def slice(self) -> str:
        """The segments of the document that the pack contains, such as ``0 to 2``."""
        first, last = self.parts[0].number, self.parts[-1].number
        return str(first) if first == last else f"{first} to {last}"


def inspect_pack(
    name: str,
    number: int,
    workspace: str,
    output: str | None = None,
    tokenizer: str | None = None,
    vocabulary: str | None = None,
) -> list[str]:
    """Write the page of a pack of ``packs/<name>`` and return lines to print.

    ``tokenizer`` is a text for `parse_tokenizer`, and ``vocabulary`` a path. By default, those of
    the tokenize phase are used, and the page contains a note if they are missing. Raises
    ConfigError for damaged packs, for a tokenizer or vocabulary that does not match, and if the
    page cannot be written.
    """
    storage, table = Storage(workspace), Tables.PACKS.of(Tables.PACKS.name_in(name))
    output = storage.path(f"inspect-{table[6:]}-{number}.html") if output is None else output
    record = records.load_record(storage, table)
    if record is None:
        raise ConfigError(
            f"{storage.path(table)} does not exist: name your recipe, or one of the packs "
            f"{', '.join(storage.names('packs')) or '(the workspace has none)'}"
        )
    html.check_page(output)
    try:
        packs = open_packs(storage.path(table))
        if not 0 <= number < packs.num_packs:
            raise ConfigError(f"{table} has no pack {number}: use 0 to {packs.num_packs - 1}")
        pack = read_pack(packs, number)
    except PackError as error:
        raise ConfigError(f"{table}: {error}: run `nextscale packs verify`") from None
    notes: list[str] = []
    settings = _tokenize_settings(storage, table, record)

    def find(value: str) -> VisualTokenizer:
        return calibrated_tokenizer(packs, value) or parse_tokenizer(value)

    image_tokenizer = _load_matching(
        "tokenizer",
        packs.metadata.tokenizer_id,
        tokenizer,
        _built_in_section(settings.get("tokenizer", {})),
        lambda value: tokenizer_id(find(value)),
        lambda value: find(value).load(torch.device("cpu")),
        notes,
    )
    text_tokenizer = _load_matching(
        "vocabulary",
        packs.metadata.vocabulary_id,
        vocabulary,
        settings.get("vocabulary", ""),
        text.identity,
        text.load,
        notes,
    )
    run = run_of(storage, record)
    coefficients = None
    if run is None:
        notes.append("the cost model is unknown because the run's record is missing")
    else:
        coefficients = build_described(Coefficients, run["config"]["coefficients"])
    members = _members(pack.documents, coefficients, image_tokenizer, text_tokenizer, notes)
    sequence = layout(pack.segments, packs.metadata.vocabulary)
    bars = pack_drawing.position_bars(sequence)
    if coefficients is not None:
        bars.append(pack_drawing.cost_bar(sequence.counts, coefficients))
    page = html.render(
        TEMPLATES,
        "inspect_pack.html",
        table=table,
        workspace=storage.path(),
        number=number,
        num_packs=packs.num_packs,
        metadata=packs.metadata,
        index=packs.describe(number),
        visible=sequence.counts.num_pairs / sequence.num_tokens**2,
        notes=notes,
        bars=bars,
        mask=pack_drawing.reduce_mask(sequence),
        figure=pack_drawing.mask_figure(sequence),
        members=members,
        mean_cost=packs.total("cost") / packs.num_packs,
    )
    return [*(f"note: {note}" for note in notes), f"page      {html.write_page(output, page)}"]


def _tokenize_settings(storage: Storage, table: str, record: TableRecord) -> dict[str, Any]:
    """Return the parameters of the operator that created the codes, if its run is recorded."""
    components = record.metadata.get("components")
    names = components[0]["tables"] if components else [Tables.TOKENS.of(parse_table(table).name)]
    tokens = records.load_record(storage, names[0])
    run = None if tokens is None else run_of(storage, tokens)
    operators = run["config"].get("operators", []) if run else []
    return next((operator for operator in operators if "tokenizer" in operator), {})


def _built_in_section(described: dict[str, Any]) -> str:
    """Return a recorded tokenizer as an option; "" for a custom one, whose code is not imported."""
    if ":" in described.get("class", ":"):
        return ""
    parameters = {k: v for k, v in described.items() if k not in ("class", "identity", "version")}
    return json.dumps({"use": described["class"].lower(), **parameters})


def _load_matching(
    kind: str,
    expected: str,
    path: str | None,
    used_path: str,
    identity: Callable[[str], str],
    load: Callable[[str], T],
    notes: list[str],
) -> T | None:
    """Load a tokenizer or vocabulary: from ``path``, or else the used or the bundled one.

    Returns None and adds a note if neither has the ``expected`` identity. Raises ConfigError if the
    one at ``path`` has another identity.
    """
    if path is not None:
        if identity(path) != expected:
            raise ConfigError(
                f"--{kind} {path} is {identity(path)}, but the packs need {expected}: use the one "
                "that created their tokens"
            )
        return load(path)
    for known_path in (used_path, ""):
        try:
            if identity(known_path) == expected:
                return load(known_path)
        except ConfigError:
            continue  # the file has been moved or deleted
    notes.append(f"{kind} {expected} was not found: set it with --{kind}")
    return None


def _members(
    documents: Sequence[Document],
    coefficients: Coefficients | None,
    image_tokenizer: Network | None,
    text_tokenizer: TextTokenizer | None,
    notes: list[str],
) -> list[Member]:
    counts = [count(document.segments) for document in documents]
    costs = [float(cost(*c, coefficients)) if coefficients else float(c.num_tokens) for c in counts]
    num_images = 0
    members = []
    for document, counted, own_cost in zip(documents, counts, costs, strict=True):
        parts = []
        for number, segment in enumerate(document.segments, document.first_segment):
            if isinstance(segment, Text):
                parts.append(_text_part(number, segment, text_tokenizer))
                continue
            num_images += 1
            is_shown = num_images <= MAX_IMAGES
            parts.append(_image_part(number, segment, image_tokenizer if is_shown else None))
        shown_cost = own_cost if coefficients else None
        members.append(Member(document, *counted, shown_cost, own_cost / sum(costs), parts))
    if image_tokenizer is not None and num_images > MAX_IMAGES:
        notes.append(f"the page shows the first {MAX_IMAGES} of {num_images:,} images")
    return members


def _loss(segment: Segment) -> str:
    return "predicted" if segment.loss else "not predicted"


def _text_part(number: int, segment: Text, tokenizer: TextTokenizer | None) -> ShownSegment:
    ids = segment.ids.tolist()
    words = " ".join(map(str, ids)) if tokenizer is None else tokenizer.decode(ids)
    note = f"the first {TEXT_CHARACTERS:,} characters" if len(words) > TEXT_CHARACTERS else ""
    return ShownSegment(number, f"text, {len(ids):,} ids, {_loss(segment)}", words, note=note)


def _image_part(number: int, segment: Image, tokenizer: Network | None) -> ShownSegment:
    schedule = segment.schedule
    height, width = schedule.grids[-1]
    about = (
        f"{segment.role} image, {segment.num_codes:,} codes, {schedule.num_scales} scales up to "
        f"{height} × {width}, {'read only' if segment.role == 'condition' else _loss(segment)}"
    )
    changed = float(np.mean(segment.input_codes != segment.target_codes))
    note = f"{changed:.1%} of the input codes differ from the target codes"

    def uri(values: NDArray[Any]) -> str | None:
        if tokenizer is None:
            return None
        rgb = codes.decode(tokenizer, values[None], schedule)[0]
        return image_uri(shrink(rgb, SIDE), quality=90)

    return ShownSegment(
        number, about, None, uri(segment.input_codes), uri(segment.target_codes), note
    )
