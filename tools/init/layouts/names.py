"""Judge from the name of a column, folder or file what it contains."""

import re
from collections.abc import Collection, Iterable

from nextscale.pipelines.sources.formats.file_types import split_name
from nextscale.pipelines.sources.selection import split_of_table

INPUT_WORDS = frozenset(
    "input source src before orig ori original raw control ctrl cond condition conditioning ref "
    "reference context old start lq lr low real".split()
)
OUTPUT_WORDS = frozenset(
    "output out target tgt trg tar after edited result gt truth groundtruth "
    "new end hq hr high styled stylized".split()
)
# Such images are derived from the samples.
DERIVED_WORDS = frozenset(
    "mask depth seg segmentation pose canny edge normal label thumbnail thumb control cond "
    "condition conditioning ref reference".split()
)
# These words name a text about a sample, in order of preference.
TEXT_WORDS = tuple("caption cap text txt prompt description desc sentence comment title".split())
NOT_TEXT_WORDS = frozenset(
    "negative neg inverse type category id path url system question license licence author artist "
    "credit attribution photographer owner".split()
)
MEDIA_WORDS = ("image", "img", "jpg", "photo", "frame", "video", "clip")
FILE_WORDS = (*MEDIA_WORDS, "file", "filename", "path", "name", "id", "videoid", "key", "url")
# These are the usual words in the header of a table.
COLUMN_WORDS = (*FILE_WORDS, *TEXT_WORDS, "instruction", "question", "answer", "response")


def words(name: str) -> list[str]:
    """Split a name such as ``inputImages_2`` into singular words and numbers in lower case."""
    parts = re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])|\d+", name)
    return [part.lower().removesuffix("s") for part in parts]


def has_word(name: str, vocabulary: Iterable[str]) -> bool:
    """Return whether one of the `words` of a name is in a vocabulary."""
    return not set(words(name)).isdisjoint(vocabulary)


def has_only_words(name: str, vocabulary: Collection[str]) -> bool:
    """Return whether a name has words, and all of them except numbers are in a vocabulary."""
    found = [word for word in words(name) if not word.isdecimal()]
    return bool(found) and all(word in vocabulary for word in found)


def split_rank(name: str) -> int:
    """Return 1 if a path names the training split, -1 for another split, and otherwise 0."""
    separated = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name)  # CycleGAN has trainA and testA.
    return {"train": 1, "other": -1, None: 0}[split_of_table(separated)]


def is_mask(name: str) -> bool:
    return "mask" in words(name)


def edit_role(name: str) -> int:
    """Return -1 if a name suggests the input of an edit, 1 for its output, and otherwise 0."""
    if name == "file_name":  # This is the main image in the layout of Hugging Face.
        return 1
    for word in reversed(words(name)):
        # pix2pix and its successors call the two sides A and B.
        if word in INPUT_WORDS or word == "a":
            return -1
        if word in OUTPUT_WORDS or word == "b":
            return 1
    return 0


def order_edit(names: Iterable[str]) -> list[str] | None:
    """Return the inputs and then the output among names of images, or None if that is unclear."""
    roles = {name: edit_role(name) for name in names if not is_mask(name)}
    if len(set(roles.values())) < 2:
        return None
    outputs = [name for name in roles if roles[name] == max(roles.values())]
    inputs = [name for name in roles if name not in outputs]
    # The image that is edited comes before references, and input_2 comes before input_10.
    inputs.sort(
        key=lambda name: (has_word(name, ["ref", "reference"]), roles[name], _pad_numbers(name))
    )
    return inputs + outputs if len(outputs) == 1 else None


def _pad_numbers(name: str) -> str:
    return re.sub(r"\d+", lambda number: number[0].zfill(9), name)


def base_name(uri: str) -> str:
    """Return the name of a file without its folders and its extension."""
    stem, _ = split_name(uri)
    return stem.rpartition("/")[2]


def is_sentence(text: str) -> bool:
    """Return whether a text has several words, or several characters of a script without spaces."""
    return bool(re.search(r"[^\W\d]\S* +\S*[^\W\d]\S* +\S*[^\W\d]|[\u0e00-\u9fff]{4}", text[:200]))


def is_documentation(uri: str) -> bool:
    """Return whether a file is about the dataset as a whole, or is a program's bookkeeping."""
    if uri.startswith("_") and "/" in uri:  # Our exports keep the lists of their shards there.
        return True
    return has_only_words(base_name(uri), ("readme", "license", "licence", "error", "log", "note"))


def path_endings(path: str) -> list[str]:
    """Return a path with fewer and fewer of its folders, such as a/b/c, b/c and c."""
    names = path.split("/")
    return ["/".join(names[start:]) for start in range(len(names))]
