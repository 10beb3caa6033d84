"""Content, attention mask and cost of one pack as an HTML page.

Texts are decoded from their ids and images from their codes. The pack is read as the trainer reads
it, so its checksum is verified.
"""

import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from nextscale.infra.errors import ConfigError, PackError
from nextscale.infra.sequence.layout import Image, Segment, Text, count, layout
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.names import Tables, parse_table
from nextscale.infra.tables.records import TableRecord, run_of
from nextscale.infra.tables.tags import name_packs, select_packs
from nextscale.packing.cost import Coefficients, cost
from nextscale.packing.members import Document
from nextscale.packing.packs import Pack, Packs, open_packs, read_pack
from nextscale.pipelines.engine.table import load_existing
from nextscale.pipelines.mixtures.recipe import Mixture
from nextscale.pipelines.stages.pack.pack_tokenizer import calibrated_tokenizer
from nextscale.pipelines.stages.pack.remove_documents import coefficients_of
from nextscale.tokenize_offline import codes, text
from nextscale.tokenize_offline.protocol import (
    Network,
    VisualTokenizer,
    parse_tokenizer,
    tokenizer_id,
)
from nextscale.tokenize_offline.text import TextTokenizer
from nextscale.tools.pages import html
from nextscale.tools.pages.templates import TEMPLATES
from nextscale.tools.reports.contact_sheets import image_uri, shrink
from nextscale.tools.reports.inspect import pack_drawing
from nextscale.tools.reports.outdated_packs import find_outdated
from nextscale.tools.reports.sections import component_usages, mix_sections

SIDE = 360  # Longer side of an image, in pixels.
TEXT_CHARACTERS = 4_000
MAX_IMAGES = 200  # Browsers become slow with more images.
REPORT_IMAGES = 2  # A CPU needs seconds to decode an image, so a report shows few.
REPORT_CANDIDATES = 16  # A report chooses its pack among this many.


class ShownSegment(NamedTuple):
    """A segment of a document: a text, or an image that is decoded from both kinds of codes."""

    number: int  # The index in the whole document, of which the pack may contain only a slice.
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
    fraction: float  # Its fraction of the pack's cost, or of the tokens without a cost model.
    parts: list[ShownSegment]

    @property
    def slice(self) -> str:
        """The range of the document's segments that is in the pack, such as ``0 to 2``."""
        first = self.parts[0].number
        last = self.parts[-1].number
        return str(first) if first == last else f"{first} to {last}"


def inspect_pack(
    name: str,
    number: int,
    workspace: str,
    output: str | None = None,
    tokenizer: str | None = None,
    vocabulary: str | None = None,
) -> list[str]:
    """Write an HTML page with one pack's content, attention mask and cost. Return lines to print.

    By default, the pack is decoded with the tokenizer and vocabulary that created its tokens. The
    page contains a note if they cannot be found.

    Args:
        name: The name of the table ``packs/<name>``.
        number: The 0-based number of the pack.
        workspace: The workspace's path or URI.
        output: The page's path. The default is inspect-<name>-<number>.html in the workspace.
        tokenizer: The image tokenizer, in the syntax of `parse_tokenizer`.
        vocabulary: The path of the text vocabulary.

    Raises:
        ConfigError: If the pack is missing or damaged, the given tokenizer or vocabulary does not
            match it, or the page cannot be written.
    """
    storage, table = select_packs(Storage(workspace), name)
    name = Tables.PACKS.name_in(name)
    output = storage.path(f"inspect-{name}-{number}.html") if output is None else output
    record = _load_packs_record(storage, Tables.PACKS.name_in(table))
    html.check_page(output)

    values = _describe_pack(storage, record, number, MAX_IMAGES, tokenizer, vocabulary)
    values["outdated"] = find_outdated(storage, record)
    path = html.write_page(output, html.render(TEMPLATES, "inspect_pack.html", **values))
    lines = [f"note: {note}" for note in values["notes"]]
    return [*lines, f"page      {path}"]


def write_mixture_report(mixture: Mixture, path: str | None = None) -> str:
    """Write a page with a mixture's shares and with one of its packs, and return its path.

    Of the first packs, it shows the one with the most sources. The default ``path`` is
    report-<name>.html in the workspace.

    Raises:
        ConfigError: If the packs are missing or damaged, or the page cannot be written.
    """
    storage = mixture.storage
    path = path or html.report_path(storage, mixture.name)
    advice = "run `nextscale pack` with this mixture first"
    record = load_existing(storage, Tables.PACKS.of(mixture.name), advice)
    html.check_page(path)

    def count_sources(number: int) -> int:
        _, pack = _read_pack(storage, record.table, number)
        return len({document.source for document in pack.documents})

    number = max(range(min(record.num_rows, REPORT_CANDIDATES)), key=count_sources, default=0)
    values = _describe_pack(storage, record, number, REPORT_IMAGES)
    values |= {"mixture": mixture.name, "mixes": mix_sections(storage, [record])}
    values["usages"] = component_usages(storage, record)
    values["outdated"] = find_outdated(storage, record, mixture.packs_table)
    return html.write_page(path, html.render(TEMPLATES, "report_mixture.html", **values))


def _load_packs_record(storage: Storage, name: str) -> TableRecord:
    """Return the record of ``packs/<name>``. Raises ConfigError if it does not exist."""
    table = Tables.PACKS.of(name)
    record = records.load_record(storage, table)
    if record is None:
        raise ConfigError(
            f"{storage.path(table)} does not exist: name your recipe, or one of the packs "
            f"{', '.join(storage.names('packs')) or '(the workspace has none)'}"
        )
    return record


def _read_pack(storage: Storage, table: str, number: int) -> tuple[Packs, Pack]:
    """Return a table's packs and one of them. Raises ConfigError if it is missing or damaged."""
    try:
        packs = open_packs(storage.path(name_packs(storage, table)))
        if not 0 <= number < packs.num_packs:
            raise ConfigError(f"{table} has no pack {number}: use 0 to {packs.num_packs - 1}")
        return packs, read_pack(packs, number)
    except PackError as error:
        raise ConfigError(f"{table}: {error}: run `nextscale packs verify`") from None


def _describe_pack(
    storage: Storage,
    record: TableRecord,
    number: int,
    max_images: int,
    tokenizer: str | None = None,
    vocabulary: str | None = None,
) -> dict[str, Any]:
    """Return the variables of inspect_pack.html, with at most ``max_images`` decoded images."""
    packs, pack = _read_pack(storage, record.table, number)
    notes: list[str] = []
    settings = _tokenize_settings(storage, record.table, record)
    image_tokenizer, text_tokenizer = _load_tokenizers(
        packs, settings, tokenizer, vocabulary, notes
    )
    run = run_of(storage, record)
    coefficients = None
    if run is None:
        notes.append("the cost model is unknown because the run's record is missing")
    else:
        coefficients = coefficients_of(run)

    members = _describe_documents(
        pack.documents, coefficients, image_tokenizer, text_tokenizer, max_images, notes
    )
    sequence = layout(pack.segments, packs.metadata.vocabulary)
    bars = pack_drawing.position_bars(sequence)
    if coefficients is not None:
        bars.append(pack_drawing.cost_bar(sequence.counts, coefficients))

    return {
        "table": record.table,
        "workspace": storage.path(),
        "number": number,
        "num_packs": packs.num_packs,
        "metadata": packs.metadata,
        "index": packs.describe(number),
        "visible": sequence.counts.num_pairs / sequence.num_tokens**2,
        "notes": notes,
        "bars": bars,
        "mask": pack_drawing.reduce_mask(sequence),
        "figure": pack_drawing.mask_figure(sequence),
        "members": members,
        "mean_cost": packs.total("cost") / packs.num_packs,
    }


def _load_tokenizers(
    packs: Packs,
    settings: dict[str, Any],
    tokenizer: str | None,
    vocabulary: str | None,
    notes: list[str],
) -> tuple[Network | None, TextTokenizer | None]:
    """Load the image tokenizer and the text tokenizer that can decode the packs.

    The user's ``tokenizer`` and ``vocabulary`` override the recorded ``settings`` of the tokenize
    phase. A tokenizer that cannot be found is None, and a message is added to ``notes``.
    """

    def find_tokenizer(value: str) -> VisualTokenizer:
        return calibrated_tokenizer(packs, value) or parse_tokenizer(value)

    image_tokenizer = _load_matching(
        "tokenizer",
        expected=packs.metadata.tokenizer_id,
        path=tokenizer,
        used_path=_tokenizer_option(settings.get("tokenizer", {})),
        identity=lambda value: tokenizer_id(find_tokenizer(value)),
        load=lambda value: find_tokenizer(value).load(torch.device("cpu")),
        notes=notes,
    )
    text_tokenizer = _load_matching(
        "vocabulary",
        expected=packs.metadata.vocabulary_id,
        path=vocabulary,
        used_path=settings.get("vocabulary", ""),
        identity=text.identity,
        load=text.load,
        notes=notes,
    )
    return image_tokenizer, text_tokenizer


def _tokenize_settings(storage: Storage, table: str, record: TableRecord) -> dict[str, Any]:
    """Return the recorded parameters of the operator that tokenized the packs' data, or {}.

    This follows the packs' ``record`` to their first token table, and then to the run that wrote
    it. A mixture's components share a tokenizer, so the first one is enough.
    """
    components = record.metadata.get("components")
    names = components[0]["tables"] if components else [Tables.TOKENS.of(parse_table(table).name)]
    tokens = records.load_record(storage, names[0])
    run = None if tokens is None else run_of(storage, tokens)
    operators = run["config"].get("operators", []) if run else []
    return next((operator for operator in operators if "tokenizer" in operator), {})


def _tokenizer_option(recorded: dict[str, Any]) -> str:
    """Convert a tokenizer's settings from a run's record to the JSON that ``--tokenizer`` accepts.

    Returns "" for a custom class ("module:Class"), so that a record never causes an import.
    """
    if "class" not in recorded or ":" in recorded["class"]:
        return ""
    parameters = {
        key: value for key, value in recorded.items() if key not in ("class", "identity", "version")
    }
    return json.dumps({"use": recorded["class"].lower(), **parameters})


def _load_matching[T](
    kind: str,
    expected: str,
    path: str | None,
    used_path: str,
    identity: Callable[[str], str],
    load: Callable[[str], T],
    notes: list[str],
) -> T | None:
    """Load the tokenizer or vocabulary that matches the packs, or return None if none is found.

    Args:
        kind: "tokenizer" or "vocabulary", which is also the name of the option.
        expected: The identity that the packs have recorded.
        path: The user's choice, if any. A mismatch raises ConfigError.
        used_path: The path that the tokenize phase used. The bundled file is tried after it.
        identity: Returns the identity for a path, where "" means the bundled file.
        load: Loads a path.
        notes: Receives a message if nothing matches.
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
            continue  # The file has been moved or deleted.
    notes.append(f"{kind} {expected} was not found: set it with --{kind}")
    return None


def _describe_documents(
    documents: Sequence[Document],
    coefficients: Coefficients | None,
    image_tokenizer: Network | None,
    text_tokenizer: TextTokenizer | None,
    max_images: int,
    notes: list[str],
) -> list[Member]:
    """Decode a pack's documents for display, and compute each one's fraction of the pack's cost.

    Without ``coefficients``, the fractions refer to tokens. Only the first ``max_images`` images
    are decoded, and ``notes`` receives a message if there are more.
    """
    counts = [count(document.segments) for document in documents]
    if coefficients:
        costs = [float(cost(counted, coefficients)) for counted in counts]
    else:
        costs = [float(counted.num_tokens) for counted in counts]

    num_images = 0
    members = []
    for document, counted, document_cost in zip(documents, counts, costs, strict=True):
        parts = []
        for number, segment in enumerate(document.segments, document.first_segment):
            if isinstance(segment, Text):
                parts.append(_decode_text(number, segment, text_tokenizer))
                continue
            num_images += 1
            is_shown = num_images <= max_images
            parts.append(_decode_image(number, segment, image_tokenizer if is_shown else None))

        member = Member(
            document,
            counted.num_tokens,
            counted.num_loss,
            counted.num_pairs,
            cost=document_cost if coefficients else None,
            fraction=document_cost / sum(costs),
            parts=parts,
        )
        members.append(member)

    if image_tokenizer is not None and num_images > max_images:
        notes.append(f"the page shows the first {max_images} of {num_images:,} images")
    return members


def _describe_loss(segment: Segment) -> str:
    """Describe whether the model is trained to predict a segment."""
    return "predicted" if segment.loss else "not predicted"


def _decode_text(number: int, segment: Text, tokenizer: TextTokenizer | None) -> ShownSegment:
    """Decode a text segment for display. Without a tokenizer, show its token ids."""
    ids = segment.ids.tolist()
    words = " ".join(map(str, ids)) if tokenizer is None else tokenizer.decode(ids)
    note = f"the first {TEXT_CHARACTERS:,} characters" if len(words) > TEXT_CHARACTERS else ""
    return ShownSegment(
        number, f"text, {len(ids):,} ids, {_describe_loss(segment)}", words, note=note
    )


def _decode_image(number: int, segment: Image, tokenizer: Network | None) -> ShownSegment:
    """Describe an image segment, and decode its input and target codes if there is a tokenizer."""
    schedule = segment.schedule
    height, width = schedule.grids[-1]
    usage = "read only" if segment.role == "condition" else _describe_loss(segment)
    about = (
        f"{segment.role} image, {segment.num_codes:,} codes, {schedule.num_scales} scales up to "
        f"{height} × {width}, {usage}"
    )
    changed = float(np.mean(segment.input_codes != segment.target_codes))
    note = f"{changed:.1%} of the input codes differ from the target codes"

    def uri(values: NDArray[Any]) -> str | None:
        if tokenizer is None:
            return None
        rgb = codes.decode(tokenizer, values[None], schedule)[0]
        return image_uri(shrink(rgb, SIDE), quality=90)

    return ShownSegment(
        number,
        about,
        input_uri=uri(segment.input_codes),
        target_uri=uri(segment.target_codes),
        note=note,
    )
