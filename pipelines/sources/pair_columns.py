"""Where the records of a dataset contain the images, the instruction and the turns of a pair.

`PRESETS` describes the published layouts.
"""

import functools
import itertools
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from fnmatch import fnmatch
from typing import Any, NamedTuple

from nextscale.infra.errors import ConfigError

TABLES = (".parquet", ".jsonl", ".json", ".csv", ".tsv")
# Placeholders of images, and the scores that X2Edit appends to its instructions.
_NOT_INSTRUCTION = re.compile(r"<image>\s*|\s*\[[\d., -]+\]$")


class EditTurn(NamedTuple):
    """A turn of a record: the values that name its images, its instruction and its type."""

    images: list[Any]
    mask: Any
    instruction: Any
    edit_type: Any
    score: float | None


@dataclass(frozen=True, kw_only=True)
class PairColumns:
    """The columns of a dataset of pairs.

    A column may be a path such as ``data.0.prompt``. In a list of {id, url}, an id selects the url.
    ``{turn}`` is 1, 2, … and ``{previous}`` is 0, 1, … in records with several turns. ``a|b`` is b
    if the record has no a. ``_file`` is the name of the table's file.
    """

    images: tuple[str, ...]  # the input images, then the output; each an image or a list
    instruction: str = "instruction"  # "": none, because `judge` writes them
    edit_type: str = "edit_type"
    mask: str = ""  # an image of the region to edit, which is white or transparent
    score: str = ""  # the dataset's own rating of the pair
    max_score: float = 1.0  # the best possible rating
    group: str = ""  # equal for rows that are turns of one conversation
    turn: str = ""  # order of these rows
    halves: bool = False  # one image contains input and output side by side
    tables: str = ""  # pattern of the files with records (default: Parquet, JSON, JSONL, CSV)
    roots: tuple[str, ...] = ()  # folders that contain the images, besides that of the table

    def __post_init__(self) -> None:
        if len(self.images) < 1 or not all(self.images):
            raise ConfigError("`images` is empty: list the columns of the inputs, then the output")
        if self.max_score <= 0:
            raise ConfigError(f"max_score is {self.max_score}: use the best possible rating")

    def is_table(self, uri: str) -> bool:
        """Return whether a file contains records. Other files contain images."""
        return fnmatch(uri, self.tables) if self.tables else uri.lower().endswith(TABLES)

    @property
    def names(self) -> tuple[str, ...]:
        """The columns that contain images or instructions. All others are metadata."""
        paths = "|".join((*self.images, self.instruction, self.mask)).split("|")
        names = (name for path in paths if path for name in (path, path.split(".")[0]))
        return tuple(dict.fromkeys(names))

    def is_content(self, column: str) -> bool:
        """Return whether a column of a record is one of the `names`, in any turn."""
        return self._names_pattern.fullmatch(column) is not None

    @functools.cached_property
    def _names_pattern(self) -> re.Pattern[str]:
        pieces = (re.split(r"\{.*?\}", name) for name in self.names)
        return re.compile("|".join(r"\d+".join(map(re.escape, texts)) for texts in pieces))

    def pairs(self, record: Mapping[str, Any]) -> Iterator[EditTurn]:
        """Yield the turns of a record, and an incomplete pair if it has none."""
        before = None
        for turn in itertools.count(1):
            place, output = _find(record, self.images[-1], turn)
            if turn > 1 and (place == before or output is None):
                return
            before = place
            images = [_find(record, column, turn)[1] for column in self.images]
            text, type_, mask = (
                _find(record, column, turn)[1]
                for column in (self.instruction, self.edit_type, self.mask)
            )
            if isinstance(text, str):
                text = _NOT_INSTRUCTION.sub("", text).strip()
            score = _find(record, self.score, turn)[1]
            rating = score / self.max_score if isinstance(score, int | float) else None
            yield EditTurn(images, mask, text, type_, rating)


def _find(record: Mapping[str, Any], column: str, turn: int) -> tuple[str, Any]:
    """Return the path and value of the first alternative that the record contains."""
    path, value = "", None
    for path in column.format(turn=turn, previous=turn - 1).split("|"):
        value = record.get(path)
        if value is None:
            value = functools.reduce(_item, path.split("."), record)
        if value is not None and value != []:
            return path, value
    return path, None


def _item(value: Any, key: str) -> Any:
    """Return an item of a mapping or a list, or None."""
    if isinstance(value, Mapping):
        return value.get(key)
    if not isinstance(value, list):
        return None
    if key.isdecimal():
        return value[int(key)] if int(key) < len(value) else None
    named = (item for item in value if isinstance(item, Mapping) and item.get("id") == key)
    return next(named, {}).get("url")


_CHATS = PairColumns(images=("image",), instruction="conversations.0.value", edit_type="_file")
PRESETS: Mapping[str, PairColumns] = {
    # LanguageBind/UniWorld-V1, and UCSC-VLAA/GPT-Image-Edit-1.5M, which has the same format
    "uniworld": _CHATS,
    "gptimageedit": _CHATS,
    # FreedomIntelligence/ShareGPT-4o-Image
    "sharegpt4o": PairColumns(
        images=("input_image", "output_image"),
        instruction="input_prompt",
        tables="*text_and_image_to_image.json",
    ),
    # peter-sushko/RealEdit; the edits of a request are ordered by the votes of users
    "realedit": PairColumns(
        images=("input_url", "edited_image_1_url"), tables="*train_split_urls.csv"
    ),
    # sysuyy/ImgEdit
    "imgedit": PairColumns(
        images=(
            "input_images|data.{previous}.input_images",
            "output_images|data.{previous}.output_images",
        ),
        instruction="prompt|data.{previous}.prompt",
        edit_type="_file",
        tables="*.parquet",
        roots=("Singleturn", "Multiturn"),
    ),
    # TIGER-Lab/OmniEdit-Filtered-1.2M
    "omniedit": PairColumns(
        images=("src_img", "edited_img"),
        instruction="edited_prompt_list.0",
        edit_type="task",
        score="o_score",
        max_score=10,
    ),
    # apple/pico-banana-400k; `local_input_image` is added by its script for Open Images
    "picobanana": PairColumns(
        images=(
            "files.edit_turn{previous}|local_input_image|open_image_input_url"
            "|files.original_input_image",
            "files.edit_turn{turn}|files.final_image|output_image",
        ),
        instruction="metadata_edit_turn_prompts.{previous}|text",
        tables="*.jsonl",
    ),
    # iitolstykh/NHR-Edit
    "nhredit": PairColumns(
        images=("source_image", "edited_image"),
        instruction="edit_instruction",
        edit_type="category",
    ),
    # AILab-CVC/SEED-Data-Edit-Part2-3
    "seededit": PairColumns(
        images=("edit_image_{previous}|source_image", "edit_image_{turn}|target_image"),
        instruction="instruction_{turn}|instruction",
        edit_type="task_type.0|task_type",
        roots=("real_editing/images", "multi_turn_editing/images"),
    ),
    # OPPOer/X2Edit-Dataset
    "x2edit": PairColumns(
        images=("1.0", "2"),
        instruction="json.instruction|txt",
        edit_type="json.task",
        tables="*.tar",
    ),
    # osunlp/MagicBrush
    "magicbrush": PairColumns(
        images=("source_img", "target_img"), mask="mask_img", group="img_id", turn="turn_index"
    ),
    # Yuanshi/Subjects200K
    "subjects200k": PairColumns(
        images=("image",),
        instruction="description.description_1",
        edit_type="description.category",
        score="quality_assessment.objectConsistency",
        max_score=5,
        halves=True,
    ),
    # OmniGen2/X2I2
    "omnigen2": PairColumns(images=("input_images", "output_image"), edit_type="task_type"),
    # bytedance-research/UNO-1M
    "uno": PairColumns(images=("image_paths|image_path", "image_tgt_path"), instruction="prompt"),
    # Yejy53/Echo-4o-Image, converted for BAGEL
    "echo4o": PairColumns(images=("image_list",), instruction="instruction_list.0.0"),
}
"""Published datasets by the name that a recipe uses as ``format``."""
