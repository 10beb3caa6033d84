"""``nextscale init KIND PATH``: write a commented recipe for a folder of your data."""

import os
import re
import shlex
from contextlib import suppress
from difflib import get_close_matches
from pathlib import Path
from typing import NamedTuple

import yaml

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.hub import HubOfflineError, find_checkpoint
from nextscale.operators.image.blurred_boxes import FACES
from nextscale.pipelines.phases.curate.downloads import find_url
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.run import check
from nextscale.pipelines.sources.archives import split_archives
from nextscale.pipelines.sources.index import files_table, index_files, list_source
from nextscale.pipelines.sources.pair_columns import PRESETS, PairColumns
from nextscale.pipelines.sources.source import Source, all_modalities, find_modality
from nextscale.pipelines.workspace.caption_count import CaptionCount, count_captions
from nextscale.pipelines.workspace.key_column import suggest_key_column
from nextscale.pipelines.workspace.layouts import detect_layout

# What a recipe contains for pairs without a published layout, by the pattern of their files.
OTHER_PAIRS = {
    "": "columns: {images: [before, after], instruction: text}",
    "*.tar": 'columns: {tables: "*.tar", images: [input, output], instruction: json.instruction}',
}
# Starters with these sections are adapted to the captions that exist.
CAPTIONS, TRANSITIONS = "\ncaptions:", "\ntransitions:"
CAPTIONER = """
captions:
  operator:                        # seconds per image on a CPU; larger models write better captions
    engine: transformers
    model: HuggingFaceTB/SmolVLM-256M-Instruct
    prompt: caption.txt
    max_tokens: 80
    keep_given: true               # only write missing captions; false: replace all
  similarity: {}                   # of the caption and the image
  rules:
    - {name: bad_caption, keep: "len(checks) = 0"}             # no loops, refusals or markup
    - name: wrong_caption          # the encoder does not know trigger words such as "ohwx"
      keep: (engine = 'given' AND length(text) < 20) OR text_similarity > $caption_threshold
  pool: {unit_rows: 16}
"""
# The score group and the rule against unsafe images, which are comments in the starters.
SAFETY = re.compile(r"  # - name: safety.*\n(?:  #   .*\n)+|    # - \{name: unsafe.*\n")
NEEDS_ENCODER = (  # lines and comments of the starter for images
    r".*(- overlays|- image_embedding|name: (watermark|collage|similar),).*\n| +# this and the .*"
)
MAX_LEFT_OUT = 0.05  # share of images without a caption that is not worth a model
MAX_WRITTEN = 1_000  # captions that are written without --captions: about two hours on a CPU core


class NewRecipe(NamedTuple):
    """The file that `create_recipe` has written."""

    path: Path
    notes: list[str]  # what was found in the data, and what the user has to change


def create_recipe(
    media: str,
    path: str,
    output: str | Path | None = None,
    *,
    offline: bool = False,
    captions: bool | None = None,
) -> NewRecipe:
    """Write a commented recipe for your data.

    Args:
        media: images, videos, texts, web, conversations or pairs.
        path: a folder, a file or a pattern; local, or a URL such as ``s3://bucket/photos``.
        output: the file to write. Default: ``images.yaml``, for example.
        offline: use the small bundled models instead of SigLIP 2 and the tokenizer `latent`.
        captions: whether a small local model writes the missing captions of images. Default: if
            more than 5% but at most 1,000 are missing.

    Raises ConfigError if the file exists, or ``path`` does not contain such data.
    """
    by_plural = {modality.plural: modality for modality in all_modalities()}
    if media not in by_plural:
        for near in get_close_matches(media, by_plural, n=1):
            command = shlex.join(["nextscale", "init", near, str(path)])
            raise ConfigError(f"media is {media!r}: did you mean `{command}`?")
        raise ConfigError(f"media is {media!r}: choose one of {', '.join(by_plural)}")
    output, notes = Path(output or f"{media}.yaml"), []
    if output.exists():
        raise ConfigError(f"{output} exists: choose another name with --output")
    modality = by_plural[media]
    if captions and (offline or CAPTIONS not in modality.starter.read_text(encoding="utf-8")):
        raise ConfigError("--captions is for `init images` without --offline: remove an option")
    if "pairs" in modality.kinds:
        kind, columns = detect_format(path), dict[str, str]()
    else:
        found, kind, columns = detect_layout(path, modality.name)
        modality = find_modality(found)
    if modality.plural != media:
        notes.append(f"{path} has tables of texts with images: using `init {modality.plural}`")
    text = modality.starter.read_text(encoding="utf-8")
    lines = "".join(f"\n    {option}: {column}" for option, column in columns.items())
    text = re.sub(r"path: PATH.*", lambda line: line[0] + lines, text)
    # Recipes with one name would replace each other's tables.
    name = re.sub(r"[^a-zA-Z0-9]+", "-", output.stem).strip("-") or media
    values = {
        "format: KIND": kind,
        "KIND": kind,
        "PATH": yaml.safe_dump(_path_from(output, path), allow_unicode=True, width=1e9).partition(
            "\n"
        )[0],
        "RECIPE": str(output),
        "DATASET": name,
    }
    text = re.sub("|".join(values), lambda word: values[word[0]], text)
    if CAPTIONS in text or TRANSITIONS in text:
        count = CaptionCount()
        with suppress(ConfigError):  # `check` reports it
            source = {"name": "mine", "kind": kind, "path": path, "media": modality.name}
            count = count_captions(build(Source, source | columns))
        if CAPTIONS in text:
            text, outcome = adapt_images(text, count, captions, offline)
            if count.has_faces:
                text = re.sub(r"(\ndocuments: \{.*?)\} +#", rf"\1, blur_boxes: {FACES}}}  #", text)
                notes.append(
                    f"the faces in `{FACES}` are blurred: to keep them, remove `blur_boxes`"
                )
        else:
            outcome = (
                "the documents of the others contain only frames. For a model to write texts "
                f"between the frames, {modality.with_captioner}"
            )
        if count.num_samples:
            is_relevant = count.num_missing or captions
            notes.append(count.describe(modality.plural) + (f": {outcome}" if is_relevant else ""))
        if names := ", ".join(count.other_fields):
            notes.append(f"other texts: {names}. To use one as caption, set `caption_column` to it")
    text = use_bundled_models(text) if offline else pin_models(text)
    is_table = modality.image_names_in and kind in ("parquet", "jsonl", "csv")
    if needs_downloads := is_table and has_urls(path, kind, modality.name):
        section = "downloads: {}                      # downloads the images, which are URLs"
        text = text.replace("\nscores:", f"\n{section}\n\nscores:", 1)
    if needs_downloads or modality.is_crawled:
        text, note = enable_safety(text, offline)
        notes.append(note)
    output.parent.mkdir(parents=True, exist_ok=True)
    output.write_text(text, encoding="utf-8")
    with suppress(ConfigError):  # `check` reports it below.
        notes += add_key_suggestion(output)
    notes.append(f"{output}: a recipe for {path} ({kind})")
    try:
        check(load_recipe(str(output)), with_tokens=False)
    except ConfigError as error:
        notes.append(f"First, change {output}: {error}")
    return NewRecipe(output, notes)


def add_key_suggestion(recipe: Path) -> list[str]:
    """Add a ``key_column`` to a new recipe as a comment, and return the notes about it.

    It stays a comment because only the first rows are checked, and a later repeat would fail.
    """
    [source] = load_recipe(str(recipe)).sources
    column = suggest_key_column(source)
    if column is None:
        return []
    option = f"# key_column: {column}"
    line = f"    {option:<30} # identifies a row, instead of its URL, path or content"
    text = recipe.read_text(encoding="utf-8")
    text = re.sub(r"(?m)^    path: .*", rf"\g<0>\n{line}", text, count=1)
    recipe.write_text(text, encoding="utf-8")
    return [
        f"`{column}` is unique in the first rows. If it always identifies a sample, uncomment "
        "`key_column` before the first run"
    ]


def _path_from(recipe: Path, path: str) -> str:
    """Return a path of the command line as the file ``recipe`` has to contain it."""
    folder = recipe.parent.resolve()
    is_unchanged = "://" in path or os.path.isabs(path) or folder == Path.cwd()
    return path if is_unchanged else os.path.relpath(path, folder)


def adapt_images(
    text: str, count: CaptionCount, captions: bool | None, is_offline: bool
) -> tuple[str, str]:
    """Return the starter for these images, and in words what it does with those without caption."""
    lacks_many = count.num_missing > MAX_LEFT_OUT * count.num_samples
    if captions is None:
        is_small = count.is_complete and count.num_missing <= MAX_WRITTEN
        captions = lacks_many and is_small and not is_offline
    if is_offline:
        text = re.sub(NEEDS_ENCODER, "", text).replace("{semantic: {}}         # and ", "{}  # ")
    if is_offline or captions or (lacks_many and not count.num_usable):
        text = re.sub(r".*(- similarity|wrong_caption|caption_similarity).*\n", "", text)
    if captions:
        return re.sub(r"\ncaptions:\n(.+\n)+", CAPTIONER, text), (
            "a small local model writes the missing ones, in some seconds each on a CPU. "
            "With --no-captions, it does not"
        )
    option = "use --captions" + " instead of --offline" * is_offline
    if not lacks_many:
        return text, f"the others are left out. For a model to write theirs, {option}"
    text = re.sub(r"\n  (rules: \[\{name: bad_caption.*)", r"\n  # \1", text)
    text = re.sub(r"(\ndocuments: \{.*?)\} +#", r"\1, allow_no_text: true}  #", text)
    return text, f"the others are kept without text. For a model to write theirs, {option}"


def use_bundled_models(text: str) -> str:
    """Return a starter without the encoder and the tokenizer that need a download."""
    bundled = "tokenizer: {use: nextscale}        # only for demonstrations: train with `latent`"
    return re.sub(r"tokenizer: \{use: latent.*", bundled, re.sub(r"encoder:.*\n.*\n\n", "", text))


def pin_models(text: str) -> str:
    """Return a starter with the commits of its models, so that all machines use the same."""

    def pin(line: re.Match[str]) -> str:
        return f"{line[1]}{find_checkpoint(line[2]).identity}"

    try:
        return re.sub(r"(?m)^( +model: )(\S+)", pin, text)
    except HubOfflineError:
        raise ConfigError(
            "Hugging Face is not reachable: try again, or add --offline to use the bundled models"
        ) from None


def enable_safety(text: str, is_offline: bool) -> tuple[str, str]:
    """Return a starter whose rule `unsafe` is not a comment, if its model exists, and a note."""
    problem = "--offline has no model for it"
    if not is_offline:
        [model] = re.findall(r"# +model: (\S+)", "".join(SAFETY.findall(text)))
        try:
            text = text.replace(model, find_checkpoint(model).identity)
        except ConfigError as error:
            problem = str(error)
        else:
            text = SAFETY.sub(lambda lines: re.sub(r"(?m)^( +)# ", r"\1", lines[0]), text)
            return text, (
                f"the rule `unsafe` uses {model}, which needs seconds per image without a GPU"
            )
    return text, (
        "warning: no rule rejects unsafe (NSFW) images. To add it, uncomment the score group "
        f"`safety` and the rule `unsafe`. They are off because: {problem}"
    )


def has_urls(path: str, kind: str, media: str) -> bool:
    """Return whether the images of a table have to be downloaded."""
    source = build(Source, {"name": "mine", "kind": kind, "path": path, "media": media})
    try:
        return find_url(source, list_source(source)) is not None
    except ConfigError:  # the recipe has to state the columns
        return False


def detect_format(path: str) -> str:
    """Return the line of a recipe that describes the pairs under ``path``.

    It names a published dataset, or columns that the user has to change. Raises ConfigError if
    the path does not contain any tables.
    """
    for name in PRESETS:
        source = Source(name="mine", kind="pairs", format=name, path=path)
        try:
            tables, _ = split_archives(source, list_source(source))
        except ConfigError:
            continue
        samples = index_files(source, files_table(tables[:1]))
        if not next(samples, {"error": "empty"}).get("error"):
            return f"format: {name}"
    for pattern, line in OTHER_PAIRS.items():
        columns = PairColumns(images=("?",), tables=pattern)
        try:
            list_source(Source(name="mine", kind="pairs", columns=columns, path=path))
        except ConfigError:
            continue
        return line
    raise ConfigError(f"{path} does not contain any tables or tars of pairs: check the path")
