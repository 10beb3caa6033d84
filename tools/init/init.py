"""``nextscale init MEDIA PATH...``: write a commented recipe for folders of your data.

This module examines the data and the installation, and chooses the `StarterOptions` to which the
recipe of the modality is adapted (see `starter`).
"""

import re
import shlex
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from difflib import get_close_matches
from pathlib import Path
from typing import NamedTuple

from nextscale.infra.errors import ConfigError
from nextscale.infra.installation import install_command
from nextscale.infra.networks.hub import HubOfflineError, find_checkpoint
from nextscale.infra.tables.names import Tables
from nextscale.infra.tables.records import load_record
from nextscale.infra.user_errors import has_extra, require_extras
from nextscale.operators.image.blurred_boxes import FACES
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.run import check
from nextscale.pipelines.sources.modalities.images import DOWNLOAD_URL
from nextscale.pipelines.sources.source import Modality, all_modalities, find_modality
from nextscale.tools.init.caption_count import CaptionCount, add_counts
from nextscale.tools.init.edit_marks import add_mark_crops
from nextscale.tools.init.init_sources import (
    NewSource,
    check_paths,
    examine_source,
    name_sources,
    path_from,
    to_name,
    write_sources,
)
from nextscale.tools.init.key_column import suggest_key_column
from nextscale.tools.init.layouts.detect import detect_layout
from nextscale.tools.init.layouts.proof import READ_SAMPLES
from nextscale.tools.init.layouts.survey import Layout, Survey
from nextscale.tools.init.server import describe_server
from nextscale.tools.init.starter import StarterOptions, render_starter
from nextscale.tools.init.yaml_text import read_entry, set_value, to_yaml

# Starters with these sections are adapted to the captions that exist.
CAPTIONS = "\ncaptions:"
KOALA_SCORES = ("motion_score", "clarity_score", "aesthetic_score")
TRANSITIONS = "\ntransitions:"
JUDGE = "use: judge"  # A starter with this operator can use a server too.
# The score group and the rule against unsafe images, which are comments in the starters.
SAFETY = re.compile(r"  # - name: safety.*\n(?:  #   .*\n)+|    # - \{name: unsafe.*\n")
BLOCKLIST = re.compile(r"(?m)^# blocklist: .*\n")
NO_SAFETY = "no rule rejects unsafe (NSFW) images: docs/guides/safety.md has one to copy"
MAX_LEFT_OUT = 0.05  # Up to this fraction, images without a caption are simply left out.
MAX_WRITTEN = 1_000  # More captions need --captions. This many take about two hours on a CPU core.
USELESS_FRACTION = 0.3  # A model rewrites about this fraction of a crawl's captions.
# The number of clips is unknown before the videos are cut, so their size is limited too. At
# 5 Mbit/s, this size is about 1,000 clips of 8 seconds.
MAX_CAPTIONED_VIDEO_BYTES = 5 * 10**9


class NewRecipe(NamedTuple):
    """The file that `create_recipe` has written."""

    path: Path
    notes: list[str]  # What was found in the data, and what the user has to change.


def create_recipe(
    media: str,
    path: str | Sequence[str],
    output: str | Path | None = None,
    *,
    workspace: str | None = None,
    offline: bool = False,
    captions: bool | None = None,
    crawl: bool | None = None,
    server: str | None = None,
    paper: bool = False,
) -> NewRecipe:
    """Write a commented recipe for your data.

    Args:
        media: The modality: images, videos, texts, web, conversations or pairs.
        path: The data's folder, file or glob pattern. It may be a URL like ``s3://bucket/photos``.
            With several paths, each becomes a source.
        output: The file to write. The default is named after ``media``, such as ``images.yaml``.
        workspace: The folder or URL for all results. The default is next to the recipe.
        offline: Whether to use small bundled models instead of SigLIP 2 and the tokenizer `latent`.
        captions: Whether a small local model writes missing captions. By default, it does for
            images if more than 5% but at most 1,000 are missing, and for up to 1,000 videos with
            5 GB in total.
        crawl: Whether to write the stricter rules for images from the web. By default, this is
            done for img2dataset's files and for samples with URLs.
        server: The address of an OpenAI-compatible server with a vision-language model. It writes
            the missing captions of images and the texts between frames, and judges edits.
        paper: Whether to write the paper's pipeline for images or videos, with topic resampling
            and new texts from ``server``.

    Returns:
        The recipe's path, and notes about the data and about what to change.

    Raises:
        ConfigError: The output file exists, or ``path`` does not contain such data.
    """
    paths = [path] if isinstance(path, str) else list(path)
    modality = _modality_by_plural(media, paths)
    output = new_file(output or f"{media}.yaml")
    if paper:
        _check_paper_options(modality, server, is_offline=offline)
    if captions and not server and (offline or not _has_captions(modality)):
        raise ConfigError(
            "--captions is for `init images` and `init videos` without --offline: remove an option"
        )

    if crawl and not _has_section(modality, CAPTIONS):
        raise ConfigError(f"--crawl is for `init images`, not `init {media}`: remove it")

    if server and not (_has_captions(modality) or _has_section(modality, JUDGE)):
        raise ConfigError("--server is for `init images`, `videos` and `pairs`: remove it")
    if server and captions is False:
        raise ConfigError("--server writes captions, but --no-captions is set: remove an option")
    server_lines, server_note = describe_server(server) if server else ((), "")

    check_paths(paths)
    layouts = [detect_layout(Survey(path, modality)) for path in paths]
    modality = _common_modality(paths, layouts)
    # The dataset is named after the file, because equal names in one workspace would replace each
    # other's tables.
    dataset = to_name(output.stem) or media
    sources = list(map(NewSource, name_sources(dataset, paths), paths, layouts, strict=True))
    notes = _label_notes(sources, lambda source: source.layout.notes)
    if modality.plural != media:
        notes.append(f"{paths[0]} has tables of texts with images: using `init {modality.plural}`")
    if (captions and not server) or (modality.is_crawled and not offline):
        require_extras("models")

    with_crawl = _has_section(modality, CAPTIONS) and (paper or crawl is not False)
    sources = [
        examine_source(source, with_captions=_has_captions(modality), with_crawl=with_crawl)
        for source in sources
    ]
    count = add_counts([source.count for source in sources])
    needs_downloads = any(source.needs_downloads for source in sources)

    options = _installed_options(is_offline=offline)
    if server:
        options = replace(options, server=server_lines)
        notes.append(server_note)
        captions = True
    if crawl or (crawl is None and any(source.crawl.evidence for source in sources)):
        options, crawl_note = _adapt_to_crawl(options, sources)
        notes.append(crawl_note)
    if paper or options.is_crawl:
        options, level_notes = _adapt_to_level(options, sources)
        notes += level_notes
    if paper:
        options = replace(options, is_paper=True)
    if paper and _has_section(modality, TRANSITIONS):
        options, table_notes = _adapt_to_clip_table(options, layouts, count)
        notes += table_notes
    if _has_captions(modality):
        options, caption_notes = _adapt_to_captions(
            options, modality, count, captions=captions, is_offline=offline
        )
        notes += caption_notes
    if _has_section(modality, CAPTIONS):
        notes += _warn_of_missing_extras(is_offline=offline)

    text = render_starter(modality, options)
    text = _set_dataset(text, dataset, output, workspace)
    text = use_bundled_tokenizer(text) if offline else pin_models(text)

    if needs_downloads:
        section = "downloads: {}                      # Downloads the images from their URLs."
        text = text.replace("\nscores:", f"\n{section}\nscores:", 1)
    if needs_downloads or modality.is_crawled or options.is_crawl:
        text, note = enable_safety(text, is_offline=offline)
        notes.append(note)
    elif SAFETY.search(text):  # Only data from the web get these suggestions.
        text = BLOCKLIST.sub("", SAFETY.sub("", text))
        notes.append(NO_SAFETY)
    text = write_sources(text, sources, output)

    output.parent.mkdir(parents=True, exist_ok=True)
    output.write_text(text, encoding="utf-8")
    with suppress(ConfigError):  # `check` reports it below.
        key_notes = add_key_suggestions(output)
        notes += _label_notes(sources, lambda source: key_notes.get(source.name, ()))
        mark_notes = add_mark_crops(output)
        notes += _label_notes(sources, lambda source: mark_notes.get(source.name, ()))
    notes += _label_notes(sources, lambda source: source.proof)
    listed = ", ".join(f"{source.path} ({source.layout.settings['kind']})" for source in sources)
    notes.append(f"{output}: a recipe for {listed}")
    open_lines = [f"`{layout.open_line}`" for layout in layouts if layout.open_line]
    if open_lines:
        notes.append(f"First, change {output}: complete and uncomment {' and '.join(open_lines)}")
        return NewRecipe(output, notes)
    try:
        recipe = load_recipe(str(output))
        check(recipe, with_tokens=False)
        if load_record(recipe.storage, Tables.DECISIONS.of(recipe.dataset)):
            notes.append(
                f"{recipe.storage.root} already has a dataset `{recipe.dataset}`, which this "
                "recipe would replace. To keep both, choose another name with --output"
            )
    except ConfigError as error:
        notes.append(f"First, change {output}: {error}")
    return NewRecipe(output, notes)


def new_file(output: str | Path) -> Path:
    """Return the path of a recipe to write. Raises ConfigError if the file exists."""
    if Path(output).exists():
        raise ConfigError(f"{output} exists: choose another name with --output")
    return Path(output)


def _check_paper_options(modality: Modality, server: str | None, *, is_offline: bool) -> None:
    """Raise ConfigError unless the paper's recipe can be written with these options."""
    if not _has_captions(modality):
        raise ConfigError("--paper is for `init images` and `init videos`: remove it")
    if is_offline:
        raise ConfigError("--paper needs SigLIP 2, which --offline rules out: remove an option")
    if not server:
        raise ConfigError(
            "--paper needs a vision-language model for its captions: start vLLM or llama.cpp's "
            "server, and add --server http://localhost:8000/v1"
        )
    require_extras("models")


def _has_section(modality: Modality, section: str) -> bool:
    return section in modality.starter.read_text(encoding="utf-8")


def _has_captions(modality: Modality) -> bool:
    """Return whether the starter of a modality has a section for captions."""
    return _has_section(modality, CAPTIONS) or _has_section(modality, TRANSITIONS)


def _installed_options(*, is_offline: bool) -> StarterOptions:
    """Return options without the operators whose extras or models are not available."""
    return StarterOptions(
        has_models=has_extra("models"),
        has_ocr=has_extra("ocr"),
        has_semantic=has_extra("semantic"),
        has_encoder=has_extra("models") and not is_offline,
    )


def _modality_by_plural(media: str, paths: Sequence[str]) -> Modality:
    """Return the modality for a name such as "images". A typo raises ConfigError with a hint."""
    by_plural = {modality.plural: modality for modality in all_modalities()}
    if media in by_plural:
        return by_plural[media]

    if media == "paper":
        command = shlex.join(["nextscale", "init", "images", *paths, "--paper"])
        raise ConfigError(f"media is 'paper': did you mean `{command} --server URL`?")
    close_matches = get_close_matches(media, [*by_plural, "mixture"], n=1)
    if close_matches:
        command = shlex.join(["nextscale", "init", close_matches[0], *paths])
        raise ConfigError(f"media is {media!r}: did you mean `{command}`?")
    raise ConfigError(f"media is {media!r}: choose one of {', '.join(by_plural)}")


def _common_modality(paths: Sequence[str], layouts: Sequence[Layout]) -> Modality:
    """Return the modality of the layouts. Raises ConfigError if they have several."""
    first, *others = (find_modality(layout.media) for layout in layouts)
    for path, other in zip(paths[1:], others, strict=True):
        if other.plural != first.plural:
            raise ConfigError(
                f"{path} has {other.plural}, but {paths[0]} has {first.plural}: write a recipe for "
                "each, and combine them with `nextscale init mixture`"
            )
    return first


def _label_notes(
    sources: Sequence[NewSource], notes_of: Callable[[NewSource], Sequence[str]]
) -> list[str]:
    """Return the notes of all sources. If there are several sources, each note names its own."""
    return [
        f"{source.name}: {note}" if len(sources) > 1 else note
        for source in sources
        for note in notes_of(source)
    ]


def _set_dataset(text: str, dataset: str, output: Path, workspace: str | None) -> str:
    """Set the dataset and the workspace of a starter, and its file's name in the comments."""
    text = re.sub(r"(?m)^#.*", lambda comment: comment[0].replace("RECIPE", str(output)), text)
    folder = path_from(output, workspace) if workspace else f"workspace/{dataset}"
    text = set_value(text, "dataset", to_yaml(dataset))
    return set_value(text, "workspace", to_yaml(folder))


def _adapt_to_crawl(
    options: StarterOptions, sources: Sequence[NewSource]
) -> tuple[StarterOptions, str]:
    """Return the options and a note for images from the web."""
    urls = [
        f"metadata ->> '{field}'"
        for field in dict.fromkeys(s.crawl.url_field for s in sources if not s.needs_downloads)
        if field
    ]
    if any(source.needs_downloads for source in sources):
        urls += [f"metadata ->> '{DOWNLOAD_URL}'", "key"]
    url_sql = f"coalesce({', '.join(urls)})" if len(urls) > 1 else "".join(urls)
    options = replace(options, is_crawl=True, url_sql=url_sql)

    note = "the recipe has the stricter rules for web crawls"
    evidence = _label_notes(sources, lambda s: [s.crawl.evidence] if s.crawl.evidence else [])
    if evidence:
        note = f"{evidence[0]}, so {note}. For images that a person has chosen, use --no-crawl"
    if not options.has_encoder:
        note += ". Most of these rules need SigLIP 2, so the recipe lacks them"
    return options, note


def _adapt_to_level(
    options: StarterOptions, sources: Sequence[NewSource]
) -> tuple[StarterOptions, list[str]]:
    """Return the options and notes for the resolution that the stored images allow."""
    # One source of thumbnails is no reason to store all other images at a lower level.
    best = max((source.crawl for source in sources), key=lambda crawl: crawl.level)
    warnings = [
        f"warning: many images of {source.name} are too small for resolution {best.level}: to keep "
        "them, give this source its own recipe"
        for source in sources
        if source.crawl.level < best.level
    ]
    return replace(options, level=best.level), [*best.describe_level(), *warnings]


def _adapt_to_clip_table(
    options: StarterOptions, layouts: Sequence[Layout], count: CaptionCount
) -> tuple[StarterOptions, list[str]]:
    """Return the options and notes with which the paper's recipe uses given cuts and scores."""
    has_spans = all("start_column" in layout.settings for layout in layouts)
    has_scores = count.fields.issuperset(KOALA_SCORES)
    notes = []
    if has_spans or has_scores:  # A score describes the whole row.
        notes.append(
            "each row of the table is one clip, and those above 20 s are rejected. To search for "
            "cuts instead, add `shots: {max_clip_s: 10}` to `clips`"
        )
    if has_scores:
        notes.append(
            "the paper's thresholds apply before any clip is decoded: motion_score > 4, "
            "clarity_score > 0.7 and aesthetic_score > 4.3. Our scores judge the rows without them"
        )
    else:
        notes.append(
            "the rules `clarity` and `aesthetic` rank the clips, and keep 30% of any source, "
            "however good it is. Raise their `top`, or remove them, to keep more"
        )
    return replace(options, has_spans=has_spans, has_clip_scores=has_scores), notes


def _adapt_to_captions(
    options: StarterOptions,
    modality: Modality,
    count: CaptionCount,
    *,
    captions: bool | None,
    is_offline: bool,
) -> tuple[StarterOptions, list[str]]:
    """Adapt an image or video recipe to the captions and face boxes found in the data.

    Returns the new options and notes for the user. See `_adapt_images` for the arguments.
    """
    notes = []
    has_clips = _has_section(modality, TRANSITIONS)
    adapt = _adapt_videos if has_clips else _adapt_images
    options, outcome = adapt(options, count, captions=captions, is_offline=is_offline)
    if count.has_faces and not has_clips:
        notes.append(f"the faces in `{FACES}` are blurred: to keep them, set `blur_boxes: null`")

    if count.num_samples:
        note = count.describe(modality.plural)
        # Clips may lack a caption even if all videos have one.
        if count.num_missing or captions or has_clips:
            note += f": {outcome}"
        notes.append(note)
    can_judge = options.has_encoder and options.has_given_captions and not options.is_paper
    if can_judge and (options.is_crawl or (options.has_captioner and options.has_several_captions)):
        outcome = "are rejected. For a model to rewrite them instead, use --captions"
        if options.has_captioner:
            outcome = "are rewritten too"
        notes.append(f"captions that do not describe their image {outcome}")
    if count.errors and count.num_samples + len(count.errors) > READ_SAMPLES:
        # `prove` has only seen the first samples.
        notes.append(f"warning: {len(count.errors):,} more fail, such as {count.errors[-1][:300]}")
    if count.num_usable and has_clips and not (options.has_spans or options.has_clip_scores):
        notes.append(
            "only a video that is one shot passes its caption on to its clips. The clips of other "
            "videos have no given caption, and keep the text as `video_caption` in their metadata"
        )
    if has_clips and not options.server:
        notes.append("the documents will have no texts between their frames: use --server for them")
    names = ", ".join(count.other_fields)
    if names:
        notes.append(f"other texts: {names}. To use one as caption, set `caption_column` to it")
    return options, notes


def add_key_suggestions(recipe: Path) -> dict[str, list[str]]:
    """Add a ``key_column`` to each source of a new recipe as a comment. Return notes by source.

    It stays a comment because only the first rows are checked, and a later duplicate would fail.
    """
    sources = load_recipe(str(recipe)).sources
    text = recipe.read_text(encoding="utf-8")
    notes = {}
    for source in sources:
        column = suggest_key_column(source)
        if column is None:
            continue
        option = f"# key_column: {column}"
        line = f"    {option:<30} # Identifies a row, instead of its URL, path or content.\n"
        entry = read_entry(text, f"sources.{source.name}")
        path_line = read_entry(entry, f"{source.name}.path")
        text = text.replace(entry, entry.replace(path_line, path_line + line, 1), 1)
        notes[source.name] = [
            f"`{column}` is unique in the first rows. If it always identifies a sample, uncomment "
            "`key_column` before the first run"
        ]
    recipe.write_text(text, encoding="utf-8")
    return notes


def _adapt_images(
    options: StarterOptions, count: CaptionCount, *, captions: bool | None, is_offline: bool
) -> tuple[StarterOptions, str]:
    """Choose whether images without a caption are captioned, dropped or kept.

    Args:
        options: The options that were chosen so far.
        count: How many of the source's images have a usable caption.
        captions: Whether a model writes the missing captions. With None, ``count`` decides.
        is_offline: Whether the user has ruled out downloads.

    Returns:
        The new options, and a note on what happens to the images without a caption.
    """
    lacks_many = count.num_missing > MAX_LEFT_OUT * count.num_samples
    if captions is None:
        num_rewritten = USELESS_FRACTION * count.num_usable if options.is_crawl else 0
        is_small = count.is_complete and count.num_missing + num_rewritten <= MAX_WRITTEN
        captions = lacks_many and is_small and options.has_encoder
    has_given = count.num_usable > 0 or not lacks_many
    options = replace(options, has_given_captions=has_given, has_several_captions=count.has_several)

    if options.server:
        written = "new captions for all" if options.is_paper else "the missing ones"
        return replace(options, has_captioner=True), f"the server writes {written}"
    if captions:
        return replace(options, has_captioner=True), (
            "a small local model writes the missing ones, in some seconds each on a CPU. "
            "With --no-captions, it does not"
        )

    option = "use --captions instead of --offline" if is_offline else "use --captions"
    if not lacks_many or (options.is_crawl and count.num_usable):
        return options, f"the others get no document. For a model to write theirs, {option}"
    return replace(options, allow_no_text=True), (
        f"the others are kept without text. For a model to write theirs, {option}"
    )


def _warn_of_missing_extras(*, is_offline: bool) -> list[str]:
    """Return a warning if the image recipe lacks rules because extras are not installed."""
    # For each extra, this names the images that the recipe only rejects with it.
    rejected = {"models": "low aesthetic scores", "ocr": "signatures"}
    if not is_offline:
        rejected["models"] += ", watermarks, collages, wrong captions"
        rejected["semantic"] = "cropped duplicates"
    missing = [extra for extra in rejected if not has_extra(extra)]
    if not missing:
        return []
    return [
        "warning: extras are missing, so the recipe has no rules against "
        f"{', '.join(rejected[extra] for extra in missing)}. To add them, delete the recipe, "
        f"and repeat `init` after: {install_command(*missing)}"
    ]


def _adapt_videos(
    options: StarterOptions, count: CaptionCount, *, captions: bool | None, is_offline: bool
) -> tuple[StarterOptions, str]:
    """Add a captioner to the video recipe if needed. See `_adapt_images` for the arguments."""
    if captions is None:
        # Captioned videos count too, because a video with several shots gives uncaptioned clips.
        has_few_videos = count.is_complete and count.num_samples <= MAX_WRITTEN
        is_small = has_few_videos and count.size_bytes <= MAX_CAPTIONED_VIDEO_BYTES
        captions = is_small and not is_offline

    if options.server:
        return options, "the server captions the clips that have none, and writes the transitions"
    if captions:
        return replace(options, has_captioner=True), (
            "a small local model captions the clips that have none, in some seconds each on a CPU. "
            "With --no-captions, it does not"
        )
    option = "use --captions instead of --offline" if is_offline else "use --captions"
    return options, f"clips that have none are kept without text. For a model to write it, {option}"


def use_bundled_tokenizer(text: str) -> str:
    """Edit a recipe's YAML text so that it needs no download for its tokenizer."""
    bundled = "tokenizer: {use: nextscale}        # This is only for demos. Train with `latent`."
    return re.sub(r"tokenizer: \{use: latent.*", bundled, text)


def pin_models(text: str) -> str:
    """Pin each model in a recipe's YAML text to a commit, so that all machines load the same.

    The model of a server is in quotes, and that of ``train`` in braces. They stay as they are.

    Raises ConfigError if the Hugging Face Hub is not reachable.
    """

    def pin(line: re.Match[str]) -> str:
        prefix, model = line.groups()
        return f"{prefix}{find_checkpoint(model).identity}"

    try:
        return re.sub(r'(?m)^( +model: | *\w*encoder: \{model: )([^"{\s][^}\s]*)', pin, text)
    except HubOfflineError:
        raise ConfigError(
            "Hugging Face is not reachable: try again, or add --offline to use the bundled models"
        ) from None


def enable_safety(text: str, *, is_offline: bool) -> tuple[str, str]:
    """Uncomment the NSFW classifier and its rule in a recipe's YAML text, unless it is offline.

    Returns the new text and a note. The rule stays on without its model, so that a run stops.
    """

    def uncomment(lines: re.Match[str]) -> str:
        return re.sub(r"(?m)^( +)# ", r"\1", lines[0])

    if is_offline:
        return text, (
            "warning: no rule rejects unsafe (NSFW) images, because --offline has no model for it. "
            "To add it, uncomment the score group `safety` and the rule `unsafe`"
        )

    [model] = re.findall(r"# +model: (\S+)", "".join(SAFETY.findall(text)))
    text = SAFETY.sub(uncomment, text)
    try:
        require_extras("models")
        text = text.replace(model, find_checkpoint(model).identity)  # This pins its revision.
    except ConfigError as error:
        return text, (
            f"warning: a run stops until the rule `unsafe` has its model, or until you remove this "
            f"rule and the score group `safety`: {error}"
        )
    return text, f"the rule `unsafe` uses {model}, which needs seconds per image without a GPU"
