"""Which extras a command needs for its recipe, so that one `pip install` is enough.

The classes of recipes need extras themselves, so this module only reads the words of the file.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from nextscale.infra import config
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.recipes.built_in import is_recipe, recipe_path

BY_COMMAND = {  # the others need `curate`
    "doctor": "",
    "train": "",  # depends on the kind
    "stats": "query",
    "sql": "query",
    "status": "query",
    "explain": "query",
    "explore": "curate explore",
    "search": "curate",
    "compare": "tokenize train",
    "workspace gc": "query",
    "workspace diff": "query",
    "workspace verify": "query",
    "packs inspect": "tokenize",
    "packs calibrate": "query train",
    "model export": "train",
    "model sample": "tokenize",
    "model evaluate": "tokenize",
    "model serve-rewards": "models explore",
}
BY_TRAINING = {
    "dataset": "query train",
    "decoder_training": "train",
    "tokenizer_training": "tokenize",
    "diffusion_training": "tokenize diffusion",
    "reinforce": "tokenize train",
}
# By the names of operators, engines, media and sections.
BY_WORD = {
    "models": "aesthetics topics similarity image_embedding inner_embeddings image_classifier "
    "overlays edit_similarity image_features encoder transformers transnetv2",
    "semantic": "semantic clusters learned",
    "ocr": "text_in_image signature",
    "vlm": "openai base_url",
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
_NAMING_KEYS = ("operators", "operator", "use", "engine", "media", "detector", "method", "path")
_SECTIONS = ("encoder", "semantic", "downloads", "base_url", "pdq")
_NOT_CURATED = ("tokenizer", "tokenize", "pack", "train", "evaluate")


def require_for_command(name: str, values: Mapping[str, Any]) -> None:
    """Raise MissingExtraError, which names all missing extras, for a command with its options."""
    from nextscale.infra.user_errors import require_extras  # imports Arrow

    require_extras(*command_extras(name, values))


def command_extras(name: str, values: Mapping[str, Any]) -> set[str]:
    """Return the extras that a command needs. ``values`` are its arguments and options."""
    file = values.get("recipe") or values.get("experiment") or values.get("file") or ""
    tree = _read(recipe_path(file), values.get("overrides") or ()) if is_recipe(file) else {}
    extras = set(BY_COMMAND.get(name, "curate").split())
    if name == "doctor":  # reports missing extras itself
        return extras
    if name == "train":
        extras.update(BY_TRAINING.get(str(tree.get("kind", "dataset")), "").split())
        extras |= _training_extras(tree.get("train") or tree)
    if name == "init":
        is_text, is_offline = values["media"] in ("texts", "web"), values["offline"]
        extras |= {"video"} if values["media"] == "videos" else {"text"} if is_text else set()
        extras |= set() if values["media"] == "texts" or is_offline else {"models"}
        if values["media"] == "images":
            extras |= {"ocr"} if is_offline else {"ocr", "semantic"}
    if name == "report" and any(values[option] for option in ("codes", "id", "images", "compare")):
        extras.add("tokenize")
    if values.get("decoder"):
        extras |= {"tokenize", "diffusion"}
    if name in LAST_STEP:
        extras |= recipe_extras(tree, values.get("until") or LAST_STEP[name], recipe_path(file))
    if name == "status":  # fingerprints contain the versions of these packages
        extras |= recipe_extras(tree, "curate", recipe_path(file)) & {"ocr", "text"}
    places = [*values.values(), *map(tree.get, ("workspace", "output", "packs"))]
    return extras | ({"s3"} if any(str(place).startswith("s3://") for place in places) else set())


def recipe_extras(tree: Mapping[str, Any], until: str, path: Path) -> set[str]:
    """Return the extras for the steps of a parsed recipe, and for the recipes that it names."""
    words = set(_words({key: value for key, value in tree.items() if key not in _NOT_CURATED}))
    extras = {extra for extra, names in BY_WORD.items() if words & set(names.split())}
    if any(word.startswith("s3://") for word in words):
        extras.add("s3")
    if "video" in words and not words & {"dis", "farneback"}:  # the default flow is RAFT
        extras.add("models")
    if "sources" in tree and "scores" not in tree:  # the default groups
        extras |= DEFAULT_SCORES.get(str(tree.get("media", "image")), set())
    if until != "curate" and (tree.get("tokenize") is not None or tree.get("kind") == "mixture"):
        extras.add("tokenize")
    if until == "train" and tree.get("train") is not None:
        extras |= {"train", *_training_extras(tree["train"])}
    if tree.get("kind") in ("mixture", "comparison"):
        for other in {word for key in ("recipe", "later_recipes") for word in _values(tree, key)}:
            file = recipe_path(other, path.parent)
            extras |= recipe_extras(_read(file) | {"kind": "dataset"}, "tokenize", file)
    return extras


def _training_extras(settings: Any) -> set[str]:
    by_key = {"prompts": "tokenize", "wandb_project": "wandb"}  # prompts are sampled and decoded
    return {by_key[key] for key in by_key if isinstance(settings, Mapping) and settings.get(key)}


def _words(node: Any, key: str = "") -> Iterator[str]:
    """Yield the keys of sections that are set, and the values that name code or a location."""
    if isinstance(node, Mapping):
        for name, value in node.items():
            if value is not None and name in _SECTIONS:
                yield name
            yield from _words(value, name)
    elif isinstance(node, list):
        for item in node:
            yield from _words(item, key)
    elif isinstance(node, str) and key in _NAMING_KEYS:
        yield node


def _values(node: Any, key: str) -> Iterator[str]:
    """Yield the texts of a key in a section, and in the sections of its lists."""
    for name, value in node.items() if isinstance(node, Mapping) else ():
        for item in value if isinstance(value, list) else [value]:
            yield from [item] if name == key and isinstance(item, str) else _values(item, key)


def _read(path: Path, overrides: config.Overrides = ()) -> dict[str, Any]:
    with suppress(ConfigError):  # the command reports it
        return config.read(path, overrides)
    return {}
