"""Render a *starter*: the commented recipe of a modality, which `nextscale init` completes.

A starter in ``recipes/starters`` is a Jinja template. Its statements are lines that begin with
``#%``, and its variables are the fields of `StarterOptions`.
"""

import re
from dataclasses import asdict, dataclass

from nextscale.pipelines.sources.source import Modality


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
    allow_no_text: bool = False  # Whether images without a caption are kept.
    is_crawl: bool = False  # Whether the images come from the web, and need stricter rules.
    is_paper: bool = False  # Whether the recipe has the steps of the paper's section 5.2 or 5.4.
    url_sql: str = ""  # An SQL expression for an image's URL, if the samples have one.
    level: int = 256  # The resolution of the documents.
    blur_boxes: str = ""  # The field of the metadata with boxes to blur, if there is one.


def render_starter(modality: Modality, options: StarterOptions) -> str:
    """Return a recipe's YAML text, which still has the placeholders KIND, PATH and DATASET."""
    import jinja2  # The Python API imports this module, also without the extra `curate`.

    environment = jinja2.Environment(
        undefined=jinja2.StrictUndefined, keep_trailing_newline=True, trim_blocks=True
    )
    template = modality.starter.read_text(encoding="utf-8")
    # Jinja's own line statements would also remove the empty lines that follow them.
    template = re.sub(r"(?m)^ *#% (.*)", r"{% \1 %}", template)
    return environment.from_string(template).render(asdict(options))
