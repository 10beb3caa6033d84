"""Find the pip extras that a command needs for its recipe, so that one `pip install` is enough.

Importing the recipe classes already needs extras, so this module only looks for keywords in the
parsed YAML. A modality with optional packages must therefore be listed here.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.providers import provider_of
from nextscale.pipelines.recipes.built_in import is_recipe, recipe_path, split_tag

BY_COMMAND = {  # Commands that are not listed need the extra `curate`.
    "doctor": "",
    "train": "",  # See `BY_TRAINING`.
    "stats": "query",
    "sql": "query",
    "status": "query",
    "explain": "query",
    "explore": "curate explore",
    "search": "curate",
    "compare": "lab train",
    "workspace gc": "query",
    "packs inspect": "tokenize",
    "packs calibrate": "query train",
    "model export": "train",
    "model sample": "tokenize",
    "model evaluate": "lab",
    "model serve-rewards": "models explore",
}
BY_TRAINING = {
    "dataset": "query train",
    "mixture": "query train",
    "decoder_training": "train",
    "tokenizer_training": "lab",
    "diffusion_training": "diffusion",
    "reinforce": "lab train",
}
# For each extra, the operators, engines, modalities and sections that need it.
BY_WORD = {
    "models": "aesthetics topics similarity image_embedding inner_embeddings image_classifier "
    "image_type overlays web_junk edit_similarity image_features encoder transformers",
    "semantic": "cropped semantic learned",
    "ocr": "text_in_image signature subtitles",
    "text": "language web_text",
    "video": "video",
    "download": "downloads",
    "pdq": "pdq",
}
DEFAULT_SCORES = {"image": {"models"}, "video": {"models"}, "text": {"text"}, "web": {"text"}}
# The commands that run or check the operators of a recipe, and the last step that they reach.
LAST_STEP = {
    "curate": "curate",
    "export": "curate",
    "search": "curate",
    "workspace retry": "curate",
    "model serve-rewards": "curate",
    "pack": "tokenize",
    "estimate": "tokenize",
    "workspace compact": "tokenize",
    "compare": "tokenize",
    "run": "train",
}
_NAMING_KEYS = ("operators", "operator", "use", "engine", "media", "method", "path")
_SECTIONS = ("encoder", "cropped", "semantic", "downloads", "pdq")
_NOT_CURATED = ("tokenizer", "tokenize", "pack", "train", "evaluate")


def require_for_command(name: str, values: Mapping[str, Any]) -> None:
    """Raise one MissingExtraError that names all pip extras that a command needs but lacks."""
    from nextscale.infra.user_errors import require_extras  # This imports Arrow.

    require_extras(*command_extras(name, values))


def command_extras(name: str, values: Mapping[str, Any]) -> set[str]:
    """Return the pip extras that a command needs. ``values`` are its arguments and options."""
    file = values.get("recipe") or values.get("experiment") or values.get("file") or ""
    file, _ = split_tag(file)
    tree = _read_recipe(recipe_path(file), values.get("overrides") or ()) if is_recipe(file) else {}
    extras = set(BY_COMMAND.get(name, "curate").split())
    if name == "doctor":  # This command reports missing extras itself.
        return extras
    if name == "train":
        extras.update(BY_TRAINING.get(str(tree.get("kind", "dataset")), "").split())
        extras |= _training_extras(tree.get("train") or tree)
    if name == "init":
        extras |= _init_extras(values["media"], is_offline=values["offline"])
    if name == "report":
        shows_codes = any(values[option] for option in ("codes", "id", "images"))
        if shows_codes or tree.get("kind") == "mixture":
            extras.add("tokenize")
    if values.get("compare"):
        extras.add("lab")
    if values.get("decoder"):
        extras.add("diffusion")
    # These commands use the recipe's operators, up to a step such as "tokenize".
    if name in LAST_STEP:
        extras |= recipe_extras(tree, values.get("until") or LAST_STEP[name], recipe_path(file))
    # `status` computes table fingerprints, which contain the versions of the OCR and text packages.
    if name == "status":
        extras |= recipe_extras(tree, "curate", recipe_path(file)) & {"ocr", "text"}

    locations = list(values.values())
    if name == "init":
        locations += values["path"]
    locations += [tree.get(key) for key in ("workspace", "output", "packs")]
    return extras | _store_extras(locations)


def _store_extras(values: Iterable[object]) -> set[str]:
    """Return the pip extras for the values that are URLs of object stores."""
    providers = [provider_of(str(value)) for value in values]
    return {provider.extra for provider in providers if provider}


def _init_extras(modality: str, *, is_offline: bool) -> set[str]:
    """Return the pip extras for the starter recipe that `nextscale init` writes."""
    extras = set()
    if modality == "videos":
        extras |= {"video", "ocr"}
    elif modality in ("texts", "web"):
        extras.add("text")
    # The starter for images is adapted to the extras that are installed.
    if modality not in ("texts", "images", "mixture") and not is_offline:
        extras.add("models")
    return extras


def recipe_extras(tree: Mapping[str, Any], until: str, path: Path) -> set[str]:
    """Return the pip extras that a recipe needs, including the recipes that it refers to.

    Args:
        tree: The parsed YAML of the recipe.
        until: The last step that will run.
        path: The recipe's file, against which the paths of other recipes are resolved.
    """
    curation = {key: value for key, value in tree.items() if key not in _NOT_CURATED}
    # Keywords imply extras. For example, the operator `aesthetics` needs the extra `models`.
    keywords = set(_find_keywords(curation))
    extras = {extra for extra, names in BY_WORD.items() if keywords & set(names.split())}
    extras |= _store_extras(keywords)
    # Unless one of these OpenCV methods is chosen, optical flow uses the neural network RAFT.
    if "video" in keywords and "dis" not in keywords:
        extras.add("models")
    if "sources" in tree and "scores" not in tree:  # The default score groups apply.
        extras |= DEFAULT_SCORES.get(str(tree.get("media", "image")), set())

    if until != "curate" and (tree.get("tokenize") is not None or tree.get("kind") == "mixture"):
        extras.add("tokenize")
    if until == "train" and tree.get("train") is not None:
        extras |= {"train", *_training_extras(tree["train"])}
    if tree.get("kind") in ("mixture", "comparison"):
        other_recipes = set(_find_values(tree, "recipe")) | set(_find_values(tree, "later_recipes"))
        for other in other_recipes:
            file = recipe_path(other, path.parent)
            # With the kind "dataset", the recursion ends at this recipe.
            extras |= recipe_extras(_read_recipe(file) | {"kind": "dataset"}, "tokenize", file)
    return extras


def _training_extras(settings: Any) -> set[str]:
    """Return the pip extras that optional features in the training settings need."""
    if not isinstance(settings, Mapping):
        return set()
    # Images are sampled for the prompts, and the tokenizer decodes them.
    extra_by_key = {"prompts": "tokenize", "wandb_project": "wandb"}
    return {extra for key, extra in extra_by_key.items() if settings.get(key)}


def _find_keywords(node: Any, key: str = "") -> Iterator[str]:
    """Yield the words in parsed YAML that may imply a pip extra.

    They are the names of optional sections that are set, and the values that name an operator,
    engine, modality or path. ``key`` is the key under which ``node`` is stored.
    """
    if isinstance(node, Mapping):
        for name, value in node.items():
            if value is not None and name in _SECTIONS:
                yield name
            yield from _find_keywords(value, name)
    elif isinstance(node, list):
        for item in node:
            yield from _find_keywords(item, key)
    elif isinstance(node, str) and key in _NAMING_KEYS:
        yield node


def _find_values(node: Any, key: str) -> Iterator[str]:
    """Yield all strings that are stored under ``key``, at any depth of parsed YAML."""
    if not isinstance(node, Mapping):
        return
    for name, value in node.items():
        items = value if isinstance(value, list) else [value]
        for item in items:
            if name == key and isinstance(item, str):
                yield item
            else:
                yield from _find_values(item, key)


def _read_recipe(path: Path, overrides: config.Overrides = ()) -> dict[str, Any]:
    """Return a recipe's parsed YAML with overrides, or an empty dict if it cannot be read."""
    with suppress(ConfigError):  # The command itself reports the mistake.
        return config.read(path, overrides)
    return {}
