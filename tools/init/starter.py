"""Adapt a *starter*, the commented recipe that `nextscale init` completes, to a user's situation.

Each modality has a starter (`Modality.starter`), and the paper's recipes are beside their DAGs.
All are plain YAML that runs as it is. This module removes what an installation cannot run, and
takes a few sections from ``recipes/starters/variants``.
"""

import re
from dataclasses import dataclass
from importlib.resources import files

from nextscale.pipelines.recipes.built_in import PAPER_IMAGES, PAPER_VIDEOS
from nextscale.pipelines.sources.source import Modality
from nextscale.tools.init.yaml_text import (
    copy_entries,
    has_entry,
    remove_entries,
    set_value,
)

_OPERATORS = "scores.models.operators"
_ENCODER_OPERATORS = ("image_type", "overlays", "web_junk", "similarity", "image_embedding")
_WATERMARK_RULES = ("decide.rules.tiled_watermark", "decide.rules.watermark")
_GIVEN_SCORE_RULES = ("slow", "unclear", "ugly", "clarity.unless", "aesthetic.unless")
_ENCODER_RULES = (
    *("shaken", "tiled_watermark", "watermark", "collage"),
    *("placeholder", "icon_sheet", "lone_logo", "screenshot", "advert"),
)


@dataclass(frozen=True, kw_only=True)
class StarterOptions:
    """What a starter adapts to. The defaults describe a full installation and captioned files."""

    has_models: bool = True  # Whether the extra `models` is installed.
    has_ocr: bool = True  # Whether the extra `ocr` is installed.
    has_semantic: bool = True  # Whether the extra `semantic` is installed.
    has_encoder: bool = True  # Whether SigLIP 2 can be downloaded and run.
    has_captioner: bool = False  # Whether a model writes captions.
    # The YAML lines that name an OpenAI-compatible server and its model, if the user has one.
    server: tuple[str, ...] = ()
    has_given_captions: bool = True  # Whether any sample comes with a usable caption.
    has_several_captions: bool = False  # Whether some image has more than one.
    allow_no_text: bool = False  # Whether images without a caption are kept.
    is_crawl: bool = False  # Whether the images come from the web, and need stricter rules.
    is_paper: bool = False  # Whether the recipe has the steps of the paper's section 5.2 or 5.4.
    has_spans: bool = False  # Whether a table has the start and the end of each clip.
    has_clip_scores: bool = False  # Whether the clips have the three scores of Koala-36M.
    url_sql: str = ""  # An SQL expression for an image's URL, if the samples have one.
    level: int = 256  # The resolution of the documents.


def render_starter(modality: Modality, options: StarterOptions) -> str:
    """Return a recipe's YAML text, in which the dataset and its source still have to be set."""
    text = modality.starter.read_text(encoding="utf-8")
    if has_entry(text, "captions"):
        text = _adapt_images(text, options)
    elif has_entry(text, "transitions"):
        text = _adapt_videos(text, options)
    elif has_entry(text, "decide.rules.bad_edit"):
        text = _adapt_edits(text, options)

    def name_server(match: re.Match[str]) -> str:
        return "".join(f"{match[1]}{line}\n" for line in options.server)

    return re.sub(r"(?m)^( +)base_url: .*\n +model: .*\n", name_server, text)


def _adapt_images(text: str, options: StarterOptions) -> str:
    """Adapt the starter for images, or replace it by the paper's recipe."""
    if options.is_paper:
        text = copy_entries(PAPER_IMAGES.read_text(encoding="utf-8"), text, "sources")
    if options.is_crawl:
        text = copy_entries(text, _variant("crawl"), "scores", "decide.rules")
        text = text.replace("metadata ->> 'url'", options.url_sql)
        if not options.url_sql:
            text = remove_entries(text, "decide.rules.stock_agency")
    if options.is_paper:  # The server replaces the given captions, so they are not judged.
        text = remove_entries(text, f"{_OPERATORS}.similarity")
    else:
        text = _choose_captions(text, options)
    text = _remove_unavailable(text, options)

    text = re.sub(r"(?m) >= 256$", f" >= {options.level}", text)  # This is the rule `small`.
    documents = str(options.level)
    if options.allow_no_text:
        documents += ", allow_no_text: true"
    return set_value(text, "documents.level", documents)


def _choose_captions(text: str, options: StarterOptions) -> str:
    """Choose what writes the missing captions of images, and where given captions are judged."""
    can_judge = options.has_encoder and options.has_given_captions
    # A crawl's alt texts are judged first, so that a model only rewrites the useless ones.
    judges_alt_texts = can_judge and options.is_crawl
    # The rules after a captioner only see an image's first caption.
    judges_each = can_judge and options.has_captioner and options.has_several_captions
    if not judges_alt_texts and (options.has_captioner or not can_judge):
        text = remove_entries(text, "decide.rules.wrong_caption")
        if not judges_each:
            text = remove_entries(text, f"{_OPERATORS}.similarity")

    if options.has_captioner:
        text = copy_entries(text, _variant("captioner"), "captions")
        if options.server:
            text = copy_entries(text, _variant("server"), "captions.operator")
            text = remove_entries(text, "captions.pool")
        unused = "captions.operator.keep_given" if judges_each else "captions.keep_given_if"
        text = remove_entries(text, unused)
        if options.is_crawl:
            text = copy_entries(text, _variant("crawl"), "captions.rules")
        if not options.has_encoder:
            text = remove_entries(text, "captions.similarity", "captions.rules.wrong_caption")
    elif options.allow_no_text:
        text = remove_entries(text, "captions.rules")

    if judges_alt_texts:
        text = remove_entries(text, "captions.operator.keep_given")
        return copy_entries(text, _variant("crawl"), "captions.keep_given_if")
    return text


def _remove_unavailable(text: str, options: StarterOptions) -> str:
    """Remove the operators for images whose extras or models are missing, and their rules."""
    operators: list[str] = []
    rules: list[str] = []
    if not options.has_encoder:
        operators += _ENCODER_OPERATORS
        rules += _ENCODER_RULES
        text = remove_entries(text, "encoder")
        # Without `image_type`, the rules for photographs apply to all images.
        text = re.sub(r"\s+OR image_type (!= 'photo'|= 'text'.*)", "", text)
        text = re.sub(r".*semantic_duplicate.*\n", "", text)
        if not options.has_models or options.level < 256:  # The bundled model needs this size.
            rules.append("aesthetic")
    if not options.has_models:
        operators += ["aesthetics", "topics"]
    if not options.has_ocr:
        operators.append("signature")
        rules.append("signature")
    if not options.has_encoder or not options.has_semantic:
        rules.append("crop")
        text = set_value(text, "duplicates", "{}")

    text = remove_entries(text, *(f"decide.rules.{name}" for name in rules))
    if not options.has_models and not options.has_ocr:
        return remove_entries(text, "scores.models")
    return remove_entries(text, *(f"{_OPERATORS}.{name}" for name in operators))


def _adapt_videos(text: str, options: StarterOptions) -> str:
    """Adapt the starter for videos, or replace it by the paper's recipe."""
    if options.is_paper:
        return _adapt_papers_videos(text, options)
    if not options.has_encoder:
        text = remove_entries(text, "encoder", "scores.models", *_WATERMARK_RULES)
    if options.server or options.has_captioner:
        variant = _variant("server" if options.server else "captioner")
        text = copy_entries(text, variant, "transitions.operator")
    return text


def _adapt_papers_videos(starter: str, options: StarterOptions) -> str:
    """Return the paper's recipe with the starter's source instead of the table of Koala-36M."""
    text = PAPER_VIDEOS.read_text(encoding="utf-8")
    # The starter's rule `small` suits the default level.
    text = copy_entries(text, starter, "sources", "decide.rules.small")
    text = set_value(text, "documents.level", str(options.level))
    if options.has_clip_scores:
        return copy_entries(text, starter, "clips.probe")

    text = copy_entries(text, starter, "clips")
    text = re.sub(r"(?m)^ +# .* Koala-36M\. .*\n", "", text)  # This line introduces the rules.
    text = remove_entries(text, *(f"decide.rules.{name}" for name in _GIVEN_SCORE_RULES))
    return remove_entries(text, "clips.shots") if options.has_spans else text


def _adapt_edits(text: str, options: StarterOptions) -> str:
    """Remove the scores of edits that need a missing server or encoder, and their rules."""
    if not options.server:
        text = remove_entries(text, "scores.judge", "decide.rules.bad_edit")
    if not options.has_encoder:
        rules = ("decide.rules.wrong_edit", *_WATERMARK_RULES)
        text = remove_entries(text, "encoder", "scores.models", *rules)
        # Only the encoder recognises a scene in another view.
        text = re.sub(r"input_similarity > .*", "coalesce(edit_category, '') = 'View'", text)
        text = re.sub(r"\s+OR edit_direction .*", "", text)
    return text


def _variant(name: str) -> str:
    """Return the text of a file with alternatives for some sections of the starters."""
    path = files("nextscale.pipelines.recipes") / "starters" / "variants" / f"{name}.yaml"
    return path.read_text(encoding="utf-8")
