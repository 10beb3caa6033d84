"""The sources of `make demo-paper`, in the folders and formats that the built-in recipes name.

The images come from photographs.py, and the clips from clips.py. Edits, conversations and web pages
are made of the images and their captions, and the texts are from Python's language reference.
"""

import csv
import importlib.metadata
import io
import itertools
import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from PIL import Image, ImageDraw, ImageEnhance, ImageOps

from nextscale.examples.demo.clips import CARRIER, make_clips
from nextscale.examples.demo.folders import DemoFile, write_folder
from nextscale.examples.demo.photographs import (
    PACKAGES,
    PHOTOGRAPHS,
    original_and_crops,
    read_photographs,
)
from nextscale.examples.demo.sources import reference_sections
from nextscale.infra.errors import ConfigError
from nextscale.infra.installation import install_command
from nextscale.infra.schema import digest

VERSION = 1
# Spans of the clips in seconds. Two spans of one video must be on one side of the split.
SPANS: dict[str, list[tuple[float, float]]] = {
    "bigbuckbunny.mp4": [(0, 5)],
    "china_pan.mp4": [(0, 4.5), (3.5, 8)],
    "four_pictures.mp4": [(0, 8)],
    "dahlia_on_grass.mp4": [(2, 9)],
    "cup_over_gravel.mp4": [(0, 8)],
    "coffee_still.mp4": [(0, 6)],
}


def write_paper_sources(folder: Path, every: int) -> None:
    """Write a folder for each source, unless it is complete. Raises ConfigError.

    The dataset of photographs has one of ``every`` crops, and the others have fewer.
    """
    stamp = _fingerprint(every)
    files = [file for photograph in read_photographs() for file in original_and_crops(photograph)]
    originals, crops = (
        [file for file in files if file.facts and file.facts["kind"] == kind]
        for kind in ("original", "crop")
    )
    colourful = [crop for crop in crops if Image.open(io.BytesIO(crop.data)).mode == "RGB"]
    # The tokenizer is trained more often on images with text, of which there are none so far.
    posters = [_apply(_add_word, crop, f"poster_{crop.name}") for crop in colourful[-6::2]]
    # They show one flower, so resampling could drop all of them.
    kept_posters = "".join(f"{poster.name},keep\n" for poster in posters)
    sources: dict[str, Iterable[DemoFile]] = {
        "photos": [*originals, *crops[::every], *posters],
        "overrides": [DemoFile("photos.csv", kept_posters.encode())],
        "captioned-images": crops[1 :: 4 * every],
        "conversations": _conversations(crops[:: 2 * every]),
        "web-pages": _pages(colourful[::every]),
        "synthetic-edits": _edits(colourful[:: 6 * every]),
        "koala": _clips(),
        "texts": [_lines({"text": text} for _, texts in reference_sections() for text in texts)],
        "chats": [_lines(_chats())],
    }
    for name, source in sources.items():
        write_folder(folder / name, stamp, source)


def _fingerprint(every: int) -> str:
    """Return a hash of all that the files depend on. Raises ConfigError if a package is missing."""
    try:
        versions = [
            importlib.metadata.version(name) for name in (*PACKAGES, CARRIER, "pillow", "av")
        ]
    except importlib.metadata.PackageNotFoundError as error:
        raise ConfigError(
            f"the demo's files need {error.name}: {install_command('demo')}"
        ) from None
    return digest(str(VERSION), str(every), PHOTOGRAPHS.read_text(encoding="utf-8"), *versions)


def _lines(rows: Iterable[dict[str, Any]]) -> DemoFile:
    return DemoFile("rows.jsonl", "".join(json.dumps(row) + "\n" for row in rows).encode())


def _fact(file: DemoFile, name: str) -> str:
    assert file.facts is not None
    return str(file.facts[name])


def _conversations(images: Sequence[DemoFile]) -> Iterator[DemoFile]:
    """Yield the images, and two conversations about each."""
    rows = []
    for image in images:
        yield image._replace(facts=None)
        subject, _, parts = _fact(image, "caption").removeprefix("Detail of ").partition(": ")
        for question, answer in (
            ("What is this a detail of?", f"It is a detail of {subject}."),
            ("What can you see?", f"I can see {parts}"),
        ):
            turns = ("user", f"<image>\n{question}"), ("assistant", answer)
            messages = [{"role": role, "content": content} for role, content in turns]
            original = _fact(image, "original")
            rows.append({"image": image.name, "messages": messages, "original": original})
    yield _lines(rows)


def _pages(images: Sequence[DemoFile]) -> Iterator[DemoFile]:
    """Yield the images, and pages with up to three details of a photograph and their captions."""
    captions = {photograph.file: photograph.caption for photograph in read_photographs()}
    rows = []
    for original, group in itertools.groupby(images, lambda image: _fact(image, "original")):
        while details := list(itertools.islice(group, 3)):
            yield from (detail._replace(facts=None) for detail in details)
            parts: list[tuple[str | None, str | None]] = [(captions[original], None)]
            for detail in details:
                parts += [(None, detail.name), (_fact(detail, "caption"), None)]
            texts, names = zip(*parts, strict=True)
            rows.append({"texts": texts, "images": names, "original": original})
    yield _lines(rows)


def _add_disc(image: Image.Image) -> Image.Image:
    ImageDraw.Draw(image).ellipse((20, 20, 110, 110), "blue")
    return image


def _add_word(image: Image.Image) -> Image.Image:
    ImageDraw.Draw(image).text((20, image.height - 80), "SALE", "yellow", font_size=64)
    return image


_EDITS: dict[str, Callable[[Image.Image], Image.Image]] = {
    "Add a blue disc at the top left.": _add_disc,
    "Make the image darker.": lambda image: ImageEnhance.Brightness(image).enhance(0.5),
    'Add the text "SALE" in yellow at the bottom.': _add_word,
    "Convert the image to black and white.": ImageOps.grayscale,
}


def _apply(edit: Callable[[Image.Image], Image.Image], image: DemoFile, name: str) -> DemoFile:
    buffer = io.BytesIO()
    edit(Image.open(io.BytesIO(image.data))).save(buffer, "JPEG", quality=95)
    return DemoFile(name, buffer.getvalue(), image.facts)


def _edits(images: Sequence[DemoFile]) -> Iterator[DemoFile]:
    """Yield the images, and two edits of each."""
    rows = []
    edits = itertools.cycle(_EDITS.items())
    for image in images:
        yield image._replace(facts=None)
        for number, (instruction, edit) in enumerate(itertools.islice(edits, 2)):
            name = f"edit_{number}_{image.name}"
            yield _apply(edit, image, name)._replace(facts=None)
            row = {"input": image.name, "output": name, "instruction": instruction}
            rows.append(row | {"original": _fact(image, "original")})
    yield _lines(rows)


def _clips() -> Iterator[DemoFile]:
    """Yield the videos, and a table of their spans with the columns of Koala-36M."""
    table = io.StringIO()
    writer = csv.writer(table)
    writer.writerow(["videoID", "timestamp", "caption"])
    for clip in make_clips():
        if clip.name in SPANS:
            yield clip._replace(facts=None)
            caption = _fact(clip, "caption")
            writer.writerows([clip.name, list(span), caption] for span in SPANS[clip.name])
    yield DemoFile("clips.csv", table.getvalue().encode())


def _chats() -> Iterator[dict[str, str]]:
    for title, paragraphs in reference_sections():
        if paragraphs:
            yield {"prompt": f"Explain this part of Python: {title}", "response": paragraphs[0]}
