"""Describe which columns of an image-editing dataset hold the images and the instruction.

A record, such as a table row, contains one edit or several consecutive edits (turns). `PRESETS` has
the layouts of published datasets.
"""

import functools
import itertools
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.sources.fields import find_value, root_columns

# The scores that X2Edit appends are removed from instructions.
_NOT_INSTRUCTION = re.compile(r"\s*\[[\d., -]+\]$")


class Step(NamedTuple):
    """The two images of one edit in a list with all versions of an image, from first to last."""

    versions: Any
    turn: int  # The 1-based number of the edit.
    num_turns: int


class EditTurn(NamedTuple):
    """The unvalidated values of one edit in a record. ``score`` is divided by the best rating."""

    images: list[Any]
    mask: Any
    instruction: Any
    edit_type: Any
    score: float | None


@dataclass(frozen=True, kw_only=True)
class PairColumns:
    """The column layout of a dataset of edits.

    A column can be an expression such as ``data.0.prompt|text`` (see `sources.fields`), in which:

    - ``{turn}`` counts 1, 2, … and ``{previous}`` counts 0, 1, … in records with several turns.
      If only the instruction counts, a list of images has the original and each turn's result.
    - ``_file`` is the name of the table's file, without its extension.
    """

    # The columns with the input images, followed by the column with the output image. Each column
    # can hold one image or a list of images. For `kind: folder`, give patterns such as control/*
    # instead, in which the star is the common name of an edit's files, without their extensions.
    images: tuple[str, ...]
    # The column with the edit instruction. Set it to "" if the instructions come from the source's
    # `annotations`, or if a `judge` operator writes them.
    instruction: str = "instruction"
    # The column with the category of the edit. It is stored as the metadata field `edit_type`.
    edit_type: str = "edit_type"
    # An optional column with a mask image, in which the region to edit is white or transparent.
    mask: str = ""
    # An optional column with the dataset's own quality rating. The rating is divided by
    # `max_score` and stored as the metadata field `given_score`.
    score: str = ""
    # The best possible rating in the `score` column.
    max_score: float = 1.0
    # An optional column whose value is the same for all rows of one multi-turn editing session.
    group: str = ""
    # An optional column with the turn number, which orders the rows that have the same `group`.
    turn: str = ""
    # Whether a single image contains the input on its left and the output on its right.
    halves: bool = False
    # Whether `images` only lists the inputs, because the recipe's `generate` creates the outputs.
    generated: bool = False

    def __post_init__(self) -> None:
        if len(self.images) < 1 or not all(self.images):
            raise ConfigError("`images` is empty: list the columns of the inputs, then the output")
        if self.max_score <= 0:
            raise ConfigError(f"max_score is {self.max_score}: use the best possible rating")
        has_turns = bool(self.group or self.turn) or "{" in self.instruction + "".join(self.images)
        if self.generated and (self.mask or self.halves or has_turns):
            raise ConfigError("`generated` is for single edits without `mask` or `halves`")

    @property
    def names(self) -> tuple[str, ...]:
        """The columns that contain images or instructions. All others are metadata."""
        return tuple(root_columns("|".join((*self.images, self.instruction, self.mask))))

    def is_content(self, column: str) -> bool:
        """Return whether a column holds the images, mask or instruction of any turn."""
        return self._names_pattern.fullmatch(column) is not None

    @functools.cached_property
    def _names_pattern(self) -> re.Pattern[str]:
        """A pattern for the content columns, in which ``{turn}`` and the like match any number."""
        patterns = []
        for name in self.names:
            literals = re.split(r"\{.*?\}", name)
            patterns.append(r"\d+".join(re.escape(literal) for literal in literals))
        return re.compile("|".join(patterns))

    def edits(self, record: Mapping[str, Any]) -> Iterator[EditTurn]:
        """Yield the edits of a record, until a turn has no new output image.

        The first turn is yielded even if it is incomplete, so that the caller can report it.
        """
        previous_output_path = None
        num_steps = self._count_steps(record)
        for turn in itertools.count(1):
            # The last image column is the output. Its path within the record stays the same if it
            # does not depend on the turn, which ends the loop.
            output_path, output = _find_value(record, self.images[-1], turn)
            if turn > max(num_steps, 1) and (output_path == previous_output_path or output is None):
                return
            previous_output_path = output_path

            images = [_find_value(record, column, turn)[1] for column in self.images]
            if num_steps > 1:
                images = [Step(output, turn, num_steps)]
            _, instruction = _find_value(record, self.instruction, turn)
            _, edit_type = _find_value(record, self.edit_type, turn)
            _, mask = _find_value(record, self.mask, turn)
            _, score = _find_value(record, self.score, turn)

            if isinstance(instruction, str):
                instruction = _NOT_INSTRUCTION.sub("", instruction).strip()
            rating = score / self.max_score if isinstance(score, int | float) else None
            yield EditTurn(images, mask, instruction, edit_type, rating)

    def _count_steps(self, record: Mapping[str, Any]) -> int:
        """Return the number of instructions for a single list of images, or else 0."""
        if len(self.images) > 1 or "{" in self.images[0] or "{" not in self.instruction:
            return 0
        paths: set[str] = set()
        while True:
            path, instruction = _find_value(record, self.instruction, len(paths) + 1)
            if instruction is None or path in paths:
                return len(paths)
            paths.add(path)

    def is_metadata(self, column: str, value: Any) -> bool:
        """Return whether a cell is kept. A list or object has more than the chosen instruction."""
        has_images = column in root_columns("|".join((*self.images, self.mask)))
        return not self.is_content(column) or (isinstance(value, list | dict) and not has_images)


def _find_value(record: Mapping[str, Any], column: str, turn: int) -> tuple[str, Any]:
    """Return the result of `find_value` for a column expression in a 1-based turn."""
    expression = column.replace("{turn}", str(turn)).replace("{previous}", str(turn - 1))
    return find_value(record, expression)


@dataclass(frozen=True, kw_only=True)
class Preset(PairColumns):
    """The columns of a published dataset, and where it keeps its files."""

    tables: str = ""  # The default for the source's `tables`.
    roots: tuple[str, ...] = ()  # Further folders at which the paths of images may start.
    # A file that lists the tables with their image folders, in lines such as `images,table.json`.
    table_list: str = ""


_CHATS = Preset(
    images=("image",), instruction="conversations.0.value", edit_type="_file", table_list="data.txt"
)
PRESETS: Mapping[str, Preset] = {
    # LanguageBind/UniWorld-V1, and UCSC-VLAA/GPT-Image-Edit-1.5M, which has the same format
    "uniworld": _CHATS,
    "gptimageedit": _CHATS,
    # FreedomIntelligence/ShareGPT-4o-Image
    "sharegpt4o": Preset(
        images=("input_image", "output_image"),
        instruction="input_prompt",
        tables="*text_and_image_to_image.json",
    ),
    # peter-sushko/RealEdit orders the edits for a request by user votes, so the first is used.
    "realedit": Preset(images=("input_url", "edited_image_1_url"), tables="*train_split_urls.csv"),
    # sysuyy/ImgEdit
    "imgedit": Preset(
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
    "omniedit": Preset(
        images=("src_img", "edited_img"),
        instruction="edited_prompt_list.0",
        edit_type="task",
        score="o_score",
        max_score=10,
    ),
    # apple/pico-banana-400k has a script for Open Images, which adds `local_input_image`.
    "picobanana": Preset(
        images=(
            "files.edit_turn{previous}|local_input_image|open_image_input_url"
            "|files.original_input_image",
            "files.edit_turn{turn}|files.final_image|output_image",
        ),
        instruction="metadata_edit_turn_prompts.{previous}|text",
        tables="*.jsonl",
    ),
    # iitolstykh/NHR-Edit
    "nhredit": Preset(
        images=("source_image", "edited_image"),
        instruction="edit_instruction",
        edit_type="category",
    ),
    # AILab-CVC/SEED-Data-Edit-Part2-3
    "seededit": Preset(
        images=("edit_image_{previous}|source_image", "edit_image_{turn}|target_image"),
        instruction="instruction_{turn}|instruction",
        edit_type="task_type.0|task_type",
        roots=("real_editing/images", "multi_turn_editing/images"),
    ),
    # OPPOer/X2Edit-Dataset
    "x2edit": Preset(
        images=("1.0", "2"),
        instruction="json.instruction|txt",
        edit_type="json.task",
        tables="*.tar",
    ),
    # osunlp/MagicBrush
    "magicbrush": Preset(
        images=("source_img", "target_img"), mask="mask_img", group="img_id", turn="turn_index"
    ),
    # Yuanshi/Subjects200K
    "subjects200k": Preset(
        images=("image",),
        instruction="description.description_1",
        edit_type="description.category",
        score="quality_assessment.objectConsistency",
        max_score=5,
        halves=True,
    ),
    # OmniGen2/X2I2
    "omnigen2": Preset(images=("input_images", "output_image"), edit_type="task_type"),
    # bytedance-research/UNO-1M
    "uno": Preset(images=("image_paths|image_path", "image_tgt_path"), instruction="prompt"),
    # The tables of ByteDance-Seed/Bagel, such as Yejy53/Echo-4o-Image. Each turn has some wordings.
    "echo4o": Preset(images=("image_list",), instruction="instruction_list.{previous}.0"),
    # modelscope/DiffSynth-Studio, whose `edit_image` is the image to edit
    "diffsynth": Preset(images=("edit_image|kontext_images", "image"), instruction="prompt"),
    # Our own exports
    "nextscale": Preset(
        images=("inputs", "image_path|image"), instruction="caption", group="group", turn="turn"
    ),
}
"""Published datasets by the name that a recipe uses as ``format``."""
