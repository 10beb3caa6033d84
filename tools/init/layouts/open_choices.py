"""Find the settings of a source that its reader does not guess: `split` and `caption_lines`."""

from dataclasses import replace

from nextscale.pipelines.sources.first_samples import samples_to_check
from nextscale.pipelines.sources.formats.caption_lines import (
    UNDECIDED,
    is_whole_sentence,
    split_lines,
)
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.selection import UnclearSplitError
from nextscale.tools.init.layouts.survey import Layout

_SPLIT_LINE = "split: all  # Or train, which leaves out files that are named like a test split."
_CAPTION_LINE = "caption_lines: together  # Or separate, if each line of a file is a caption."


def settle_choices(layout: Layout, path: str) -> Layout:
    """Return a layout with the settings that a run would ask for, or with an open line for one.

    Raises ConfigError if the source cannot be listed.
    """
    try:
        list_source(layout.source(path))
    except UnclearSplitError as error:
        notes = [*layout.notes, str(error).partition(": ")[2]]
        layout = replace(layout, notes=notes, open_line=_SPLIT_LINE, assumed={"split": "all"})

    captions = _read_undecided_captions(layout, path)
    if not captions:
        return layout
    # Whole sentences may be one description. A list of tags beside a sentence is another caption.
    has_sentences = any(all(map(is_whole_sentence, split_lines(text))) for text in captions)
    if has_sentences or _count_separable(layout, path) > len(captions):
        assumed = layout.assumed | {"caption_lines": "together"}
        # A recipe gets one open line, and a run asks for the other.
        return replace(layout, open_line=layout.open_line or _CAPTION_LINE, assumed=assumed)
    note = "each line of a text file is a caption. If not, set `caption_lines` to `together`"
    settings = layout.settings | {"caption_lines": "separate"}
    return replace(layout, settings=settings, notes=[*layout.notes, note])


def _count_separable(layout: Layout, path: str) -> int:
    """Count the first captions that `separate` would cut, which includes paragraphs and tags."""
    source = layout.source(path)
    entries = list_source(source)
    together = samples_to_check(replace(source, caption_lines="together"), entries)
    separate = samples_to_check(replace(source, caption_lines="separate"), entries)
    pairs = zip(together, separate, strict=True)
    return sum(whole.get("caption") != cut.get("caption") for whole, cut in pairs)


def _read_undecided_captions(layout: Layout, path: str) -> list[str]:
    """Return the texts of the first caption files whose lines may be one caption or several."""
    source = layout.source(path)
    if not (source.modality.is_image and source.lists_media):
        return []
    entries = list_source(source)
    keys = {
        sample["key"]
        for sample in samples_to_check(source, entries)
        if (sample.get("error") or {}).get("type") == UNDECIDED
    }
    if not keys:
        return []
    samples = samples_to_check(replace(source, caption_lines="together"), entries)
    return [sample.get("caption") or "" for sample in samples if sample["key"] in keys]
