"""What the checks of generated texts reject among true texts, and what they miss among wrong ones.

    python -m benchmarks.text_match ASSETS [MODEL]

ASSETS has the folders `images` and `videos` with the files that text_match.yaml names. Missing
files are skipped. The threshold was chosen on the photographs of COCO: it is half of their lowest
match. A wrong text is the true text of another image or video, or one that describes nothing.
"""

import sys
from pathlib import Path

import av
import numpy as np
import yaml

from nextscale.infra.image.pixels import decode
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.models.thresholds import SIGLIP2
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.caption_checks import failed_checks
from nextscale.operators.vlm.cleaning import clean_description
from nextscale.operators.vlm.text_match import encode_images, measure_matches

TEXTS = yaml.safe_load(Path(__file__).with_suffix(".yaml").read_text())
NUM_WRONG = 4  # Each text is also compared with this many wrong images.


def read_frames(path, times_s):
    wanted = sorted(set(times_s))
    frames = {}
    with av.open(str(path)) as video:
        for frame in video.decode(video=0):
            if frame.time >= wanted[0]:
                frames[wanted.pop(0)] = frame.to_ndarray(format="rgb24")
            if not wanted:
                return frames
    raise ValueError(f"{path} ends before {wanted[0]} s")


def report(name, encoder, texts, features, threshold):
    """Print how many texts are rejected, each for the images with the same index."""
    cleaned = [clean_description(text) for text in texts]
    matches = np.array(measure_matches(encoder, cleaned, features))
    fails_other_check = np.array([bool(failed_checks(text)) for text in cleaned])
    is_mismatch = matches < threshold
    print(
        f"{name}: {(is_mismatch | fails_other_check).sum()} of {len(texts)} rejected, "
        f"{is_mismatch.sum()} by the match, which is {matches.min():.3f} to {matches.max():.3f}"
    )


def report_wrong(name, encoder, texts, features, groups, threshold):
    """Report texts with the images of other groups, and the texts that describe nothing."""
    rng = np.random.default_rng(0)
    pairs = []
    for text, group in zip(texts, groups, strict=True):
        others = [images for images, other in zip(features, groups, strict=True) if other != group]
        pairs += [(text, others[index]) for index in rng.permutation(len(others))[:NUM_WRONG]]
    if pairs:
        report(f"{name} of others", encoder, *zip(*pairs, strict=True), threshold)
    pairs = [
        (text, features[index])
        for text in TEXTS["others"]
        for index in rng.permutation(len(features))[:NUM_WRONG]
    ]
    report(f"no descriptions as {name}", encoder, *zip(*pairs, strict=True), threshold)


def main(assets, model=SIGLIP2):
    encoder = ImageFeatures(model)
    threshold = Caption.min_match
    names = [name for name in TEXTS["captions"] if Path(assets, "images", name).exists()]
    images = [[decode(Path(assets, "images", name).read_bytes(), 512).rgb] for name in names]
    features = encode_images(encoder, images)
    captions = [TEXTS["captions"][name] for name in names]
    for source, is_coco in (("COCO", True), ("other sources", False)):
        rows = [row for row, name in enumerate(names) if name.startswith("coco") == is_coco]
        long = [captions[row] for row in rows]
        short = [caption.partition(". ")[0] + "." for caption in long]
        for kind, texts in (("long captions", long), ("first sentences", short)) if rows else ():
            report(f"{kind}, {source}", encoder, texts, [features[row] for row in rows], threshold)
    report_wrong("captions", encoder, captions, features, names, threshold)

    videos = []
    pairs = []
    texts = []
    for name, transitions in TEXTS["transitions"].items():
        if Path(assets, "videos", name).exists():
            times_s = [time_s for *pair, _ in transitions for time_s in pair]
            frames = read_frames(Path(assets, "videos", name), times_s)
            for first_s, second_s, text in transitions:
                videos.append(name)
                pairs.append([frames[first_s], frames[second_s]])
                texts.append(text)
    if pairs:
        features = encode_images(encoder, pairs)
        report("transitions", encoder, texts, features, threshold / 2)
        report_wrong("transitions", encoder, texts, features, videos, threshold / 2)


if __name__ == "__main__":
    main(*sys.argv[1:])
