"""What the checks of generated texts reject among true texts, and what they miss among wrong ones.

    python -m benchmarks.text_match ASSETS [CAPTIONS.jsonl [PAGES.jsonl]]

ASSETS has the folders `images` and `videos` with the files that the YAML files name. The limits
were chosen with text_match.yaml, and not with text_match_held_out.yaml. Each line of CAPTIONS has
the path of an `image` and its published `caption`, and each line of PAGES has `image` and `text`.
"""

import json
import sys
from pathlib import Path

import av
import numpy as np
import pyarrow as pa
import yaml
from PIL import Image

from nextscale.infra.image.pixels import decode, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.text_in_image import TextInImage
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.models.thresholds import SIGLIP2
from nextscale.operators.vlm import text_match
from nextscale.operators.vlm.answers import needs_encoder, to_variant
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.caption_style import FilledStyle, Style, fill_styles
from nextscale.operators.vlm.stored_answers import Answer
from nextscale.operators.vlm.transitions import SUBJECTLESS_MARGIN, TRANSITION_MARGIN, names_subject

TEXTS = yaml.safe_load(Path(__file__).with_suffix(".yaml").read_text())
HELD_OUT = yaml.safe_load(Path(__file__).with_name("text_match_held_out.yaml").read_text())
ENCODER = ImageFeatures(SIGLIP2)
DESCRIPTION = Style(name="", prompt="describe_detailed.txt").fill_example()
TRANSITION = Style(name="", prompt="transition.txt").fill_example()
PAGE = Style(name="", prompt="text_rich.txt", max_characters=8000)
NUM_WRONG = 4  # Each text is also compared with this many wrong images.
NUM_GREY = 30
GREY_ENDING = (
    " The lighting is even, with gentle shadows and a full range of grey tones. It is seen from "
    "the front at a medium distance. This is a black and white picture without any writing."
)


def read_frames(path, times_s):
    wanted = sorted(set(times_s))
    frames = {}
    with av.open(str(path)) as video:
        for frame in video.decode(video=0):
            while wanted and frame.time >= wanted[0]:
                frames[wanted.pop(0)] = frame.to_ndarray(format="rgb24")
            if not wanted:
                return frames
    raise ValueError(f"{path} ends before {wanted[0]} s")


def read_image(path):
    return decode(Path(path).read_bytes(), 512).rgb


def select_present(assets, folder, by_name):
    return {name: value for name, value in by_name.items() if Path(assets, folder, name).exists()}


def check(filled: FilledStyle, text: str, features) -> dict:
    """Apply all checks to an answer, as the operators do."""
    variant = to_variant(filled, Answer(text, None, "stop"), language=None)
    if not needs_encoder(filled, variant):
        return variant

    min_match = None if "unchecked" in variant else Caption.min_match
    if filled is TRANSITION:
        min_match -= TRANSITION_MARGIN + SUBJECTLESS_MARGIN * (not names_subject(variant["text"]))
    ids = text_match.tokenize_answers(ENCODER, [variant["text"]])
    [scores] = text_match.score_tokenized(ENCODER, ids, [features])
    return variant | text_match.judge_text(ENCODER, variant["text"], scores, min_match)


def report(name, cases):
    """Print how many of the (style, text, features) cases are accepted, and why others are not."""
    variants = [check(*case) for case in cases]
    failed = [variant["checks"][0] for variant in variants if variant["checks"]]
    num_unchecked = sum("unchecked" in variant and not variant["checks"] for variant in variants)
    reasons = {check: failed.count(check) for check in sorted(set(failed))}
    num_accepted = len(variants) - len(failed)
    print(
        f"{name}: {num_accepted} of {len(variants)} accepted, {num_unchecked} unchecked, {reasons}"
    )


def report_kind(name, cases, groups, others):
    """Report true cases, their texts with the images of other groups, and texts without content."""
    rng = np.random.default_rng(0)
    report(f"{name}, true", cases)

    wrong = []
    for (_, text, _), group in zip(cases, groups, strict=True):
        candidates = np.flatnonzero([other != group for other in groups])
        for index in rng.permutation(candidates)[:NUM_WRONG]:
            filled, _, features = cases[index]
            wrong.append((filled, text, features))
    report(f"{name}, about another image", wrong)

    empty = []
    for text in others:
        for index in rng.permutation(len(cases))[:NUM_WRONG]:
            filled, _, features = cases[index]
            empty.append((filled, text, features))
    if empty:
        report(f"{name}, without content", empty)


def report_captions(name, images, captions, others):
    features = text_match.encode_images(ENCODER, [[image] for image in images])
    cases = [(DESCRIPTION, *case) for case in zip(captions, features, strict=True)]
    report_kind(name, cases, range(len(cases)), others)


def report_transitions(name, assets, texts):
    videos = []
    cases = []
    for video, transitions in select_present(assets, "videos", texts["transitions"]).items():
        times_s = [time_s for *pair, _ in transitions for time_s in pair]
        frames = read_frames(Path(assets, "videos", video), times_s)
        pairs = [[frames[first_s], frames[second_s]] for first_s, second_s, _ in transitions]
        features = text_match.encode_images(ENCODER, pairs)
        for (_, _, text), pair_features in zip(transitions, features, strict=True):
            videos.append(video.partition("_")[0])  # Two files come from the same film.
            cases.append((TRANSITION, text, pair_features))
    report_kind(name, cases, videos, texts["others"])


def report_published(path):
    rows = [json.loads(line) for line in Path(path).read_text().splitlines()]
    images = [read_image(row["image"]) for row in rows]
    captions = [row["caption"] for row in rows]
    report_captions("published captions", images, captions, HELD_OUT["others"])

    step = max(1, len(rows) // NUM_GREY)
    grey = [
        np.asarray(Image.fromarray(image).convert("L").convert("RGB")) for image in images[::step]
    ]
    report_captions(
        "grey, with an ending", grey, [text + GREY_ENDING for text in captions[::step]], ()
    )


def report_pages(path):
    rows = [json.loads(line) for line in Path(path).read_text().splitlines()]
    images = [read_image(row["image"]) for row in rows]
    batch = pa.table({"image": to_struct(images), "error": pa.nulls(len(images), ERROR_TYPE)})
    found = TextInImage()(batch).select(["ocr_text", "ocr_score"]).to_pylist()
    features = text_match.encode_images(ENCODER, [[image] for image in images])
    cases = []
    for row, values, page_features in zip(rows, found, features, strict=True):
        [filled] = fill_styles([PAGE], values | {"caption": None}, 12_000)
        text = f"A page with dark print on a light ground. It reads:\n\n{row['text'][:6000]}"
        cases.append((filled, text, page_features))
    report_kind("pages", cases, range(len(cases)), HELD_OUT["others"])


def main(assets, captions_file=None, pages_file=None):
    captions = select_present(assets, "images", TEXTS["captions"])
    images = [read_image(Path(assets, "images", name)) for name in captions]
    report_captions("chosen: captions", images, captions.values(), TEXTS["others"])
    report_transitions("chosen: transitions", assets, TEXTS)
    report_transitions("transitions", assets, HELD_OUT)
    for language, by_name in HELD_OUT["languages"].items():
        captions = select_present(assets, "images", by_name)
        images = [read_image(Path(assets, "images", name)) for name in captions]
        report_captions(language, images, captions.values(), ())
    if captions_file:
        report_published(captions_file)
    if pages_file:
        report_pages(pages_file)


if __name__ == "__main__":
    main(*sys.argv[1:])
