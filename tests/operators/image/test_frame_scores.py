"""Image operators over the frames of clips, against what they say of each frame."""

import pickle
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa
import pytest

from nextscale.infra.image.pixels import Pixels, decode, images_of, to_struct
from nextscale.infra.schema import ERROR, column
from nextscale.infra.tables.records import describe
from nextscale.infra.video.frames import Frame, to_frames
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.image.borders import Borders
from nextscale.operators.image.clarity import Clarity
from nextscale.operators.image.colour import Colour
from nextscale.operators.image.frame_scores import FrameEncoder, FrameScores
from nextscale.operators.image.perceptual_hash import PerceptualHash
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.image.topics import Topics
from nextscale.operators.media_columns import is_transient
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.operator import Operator

LOST = {"stage": "probe", "type": "corrupt", "message": "half of it is missing"}


@pytest.fixture(scope="module")
def images(photos: Path) -> list[Pixels]:
    return [decode(path.read_bytes(), 224).rgb for path in sorted(photos.glob("*.[pj]*g"))]


def clip(*images: Pixels | None) -> list[Frame]:
    return [
        Frame(2.0 * i, rgb, error=LOST if rgb is None else None) for i, rgb in enumerate(images)
    ]


def table(clips: list[list[Frame] | None], metadata: list[str | None] | None = None) -> pa.Table:
    columns = {"frames": to_frames(clips), "error": pa.nulls(len(clips), ERROR.type)}
    return pa.table(columns | ({"metadata": metadata} if metadata else {}))


def of_images(operator: Any, images: list[Pixels]) -> list[dict[str, Any]]:
    errors = pa.nulls(len(images), ERROR.type)
    scored = operator(pa.table({"image": to_struct(images), "error": errors}))
    rows: list[dict[str, Any]] = scored.select(operator.writes.names).to_pylist()
    return rows


@pytest.mark.parametrize("operator", [Clarity(), Colour(), Borders(), Aesthetics()])
def test_numeric_scores_are_averaged_over_the_decoded_frames(
    operator: Any, images: list[Pixels]
) -> None:
    scorer = FrameScores(operator)
    # The rows have 3 frames, no clip, 1 frame, 1 frame between 2 failed ones, and no frames.
    clips = [clip(*images[:3]), None, clip(images[3]), clip(None, images[4], None), clip()]
    batch = table(clips)
    scored = scorer(batch)
    rows = scored.select(scorer.writes.names).to_pylist()
    frame_scores = of_images(operator, images)
    for name in operator.writes.names:
        mean = np.mean([frame[name] for frame in frame_scores[:3]])
        assert rows[0][name] == pytest.approx(mean, rel=1e-6)
        assert rows[2][name] == frame_scores[3][name]
        assert rows[3][name] == frame_scores[4][name]
        assert rows[1][name] is rows[4][name] is None
        field = scored.schema.field(name)
        assert field.equals(scorer.writes.field(name), check_metadata=True)
        assert field.type == operator.writes.field(name).type


def test_a_clip_gets_the_hash_of_its_middle_frame(images: list[Pixels]) -> None:
    scored = FrameScores(PerceptualHash())(
        table([clip(*images[:3]), clip(images[0], None, images[2], images[3])])
    )
    frame_hashes = [frame["phash"] for frame in of_images(PerceptualHash(), images)]
    # The frame None has failed, so images 0, 2 and 3 remain in the second clip.
    assert scored["phash"].to_pylist() == [frame_hashes[1], frame_hashes[2]]


@dataclass(frozen=True)
class Named(Operator):
    """An operator that reads a topic and its score from the first pixel (see `saying`)."""

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    writes: ClassVar[pa.Schema] = pa.schema(
        [column("topic", pa.string(), "", "topic"), column("topic_score", pa.float32(), "", "fit")]
    )
    version: ClassVar[int] = 1

    def __call__(self, batch: pa.Table) -> pa.Table:
        seen = [p if p is None else p.reshape(-1)[:2].astype(int) for p in images_of(batch)]
        topics = [None if s is None else f"topic {s[0]}" for s in seen]
        scores = [None if s is None else (s[1] - 100) / 100 for s in seen]
        batch = batch.append_column(self.writes.field(0), pa.array(topics, pa.string()))
        return batch.append_column(self.writes.field(1), pa.array(scores, pa.float32()))


def saying(topic: int, score: float) -> Pixels:
    """Return a pixel for which `Named` reports this topic and score."""
    return np.array([[[topic, round(score * 100) + 100, 0]]], np.uint8)


@pytest.mark.parametrize(
    ("frames", "topic", "score"),
    [
        ([(1, 0.9), (2, 0.5), (2, 0.6)], 2, 0.55),  # The total of 1.1 beats 0.9.
        ([(1, 0.9), (2, 0.3), (2, 0.4)], 1, 0.9),
        ([(1, 0.5), (2, 0.5)], 1, 0.5),  # The earlier topic wins a tie.
        ([(1, -0.2), (2, -0.1), (2, -0.3)], 2, -0.2),  # If all are negative, frequency decides.
    ],
)
def test_a_clip_gets_the_topic_with_the_highest_total_score(
    frames: list[tuple[int, float]], topic: int, score: float
) -> None:
    """Each frame is a pair of a topic and its score. The clip's score is that topic's mean."""
    scored = FrameScores(Named())(table([clip(*(saying(*frame) for frame in frames))]))
    assert scored["topic"].to_pylist() == [f"topic {topic}"]
    assert scored["topic_score"].to_pylist() == [pytest.approx(score)]


@pytest.mark.integration
def test_a_clip_of_identical_frames_has_the_topic_of_this_frame(images: list[Pixels]) -> None:
    scorer = FrameScores(Topics())
    frame_scores = of_images(Topics(), images)
    clip_row = scorer(table([clip(images[1], images[1])])).to_pylist()[0]
    assert clip_row["topic"] == frame_scores[1]["topic"]
    assert clip_row["topic_score"] == frame_scores[1]["topic_score"]


def test_valid_scores_in_the_metadata_are_used_instead_of_being_computed(
    images: list[Pixels],
) -> None:
    clips = [clip(images[0]), clip(images[1]), clip(images[2]), None]
    # Only the first clip has a valid score, so the scores of the next two are computed.
    metadata = ['{"clarity_score": 0.25}', '{"clarity_score": "bad"}', None, "{}"]
    scored = FrameScores(Clarity(), given="clarity_score")(table(clips, metadata))
    frame_scores = [frame["clarity"] for frame in of_images(Clarity(), images)]
    assert scored["clarity"].to_pylist() == [0.25, frame_scores[1], frame_scores[2], None]
    assert FrameScores(Clarity(), given="x").reads == ("frames", "metadata", "error")

    @dataclass(frozen=True)
    class Counting(Clarity):
        def __call__(self, batch: pa.Table) -> pa.Table:
            has_image.extend(image is not None for image in images_of(batch))
            return super().__call__(batch)

    has_image: list[bool] = []
    FrameScores(Counting(), given="clarity_score")(table(clips, metadata))
    # The operator receives no image for the first clip, which has a valid score.
    assert has_image == [True, True]


def test_failed_rows_are_null_and_slices_get_the_same_scores(images: list[Pixels]) -> None:
    clips = [clip(images[0]), clip(*images[1:3]), clip(*images[3:6]), None]
    # The third row has an error, and the fourth has no clip.
    errors = pa.array([None, None, LOST, None], ERROR.type)
    batch = table(clips).set_column(1, ERROR, errors)
    all_scores = FrameScores(Clarity())(batch)["clarity"].to_pylist()
    assert [score is None for score in all_scores] == [False, False, True, True]
    for start in range(4):
        slice_scores = FrameScores(Clarity())(batch.slice(start))["clarity"].to_pylist()
        assert slice_scores == all_scores[start:]
    chunked = pa.concat_tables([batch.slice(0, 1), batch.slice(1, 2), batch.slice(3)])
    assert FrameScores(Clarity())(chunked)["clarity"].to_pylist() == all_scores
    assert FrameScores(Topics())(batch.slice(0, 0)).num_rows == 0


@dataclass(frozen=True)
class Brightness(ImageFeatures):
    """A small encoder: the mean colour."""

    def preprocess(self, batch: pa.Table) -> Any:
        return images_of(batch)

    def encode_pixels(self, inputs: Any) -> Any:
        return [None if p is None else p.mean((0, 1), np.float32) for p in inputs]


@dataclass(frozen=True)
class Reddest(Operator):
    """Scores features of an encoder. As in many custom operators, columns lack unit and meaning."""

    writes: ClassVar[pa.Schema] = pa.schema([("red", pa.float32())])
    version: ClassVar[int] = 1
    encoder: Brightness = Brightness(model="mean")

    @property
    def reads(self) -> tuple[str, ...]:
        return (self.encoder.column, "error")

    def __call__(self, batch: pa.Table) -> pa.Table:
        features = batch[self.encoder.column].to_pylist()
        scores = [None if f is None else float(f[0]) for f in features]
        return batch.append_column(self.writes.field(0), pa.array(scores, pa.float32()))


def test_operators_share_the_features_of_an_encoder(images: list[Pixels]) -> None:
    # `Reddest` reads the mean red value from the features of its encoder `Brightness`.
    scorer = FrameScores(Reddest())
    encoder = scorer.encoder
    assert encoder == FrameEncoder(Brightness(model="mean"))
    assert hash(encoder) == hash(FrameScores(Reddest()).encoder)
    assert is_transient(encoder.column)
    assert scorer.reads == (encoder.column, "error")

    # The rows have 2 frames, no clip, a failed and a valid frame, and no frames.
    clips = [clip(*images[:2]), None, clip(None, images[2]), clip()]
    for batch in (table(clips), pa.concat_tables([table(clips[:1]), table(clips[1:])])):
        encoded = encoder(batch)
        frame_counts = [None if f is None else len(f) for f in encoded[encoder.column].to_pylist()]
        assert frame_counts == [2, 0, 2, 0]
        reds = [float(p[..., 0].mean()) for p in images[:3]]
        expected = [pytest.approx((reds[0] + reds[1]) / 2), None, pytest.approx(reds[2]), None]
        assert scorer(encoded)["red"].to_pylist() == expected


def test_the_description_contains_the_operator() -> None:
    description = describe(FrameScores(Clarity()))
    assert description["operator"] == describe(Clarity())
    assert describe(FrameScores(Clarity(short_side=256))) != description
    assert describe(FrameScores(Aesthetics()))["operator"]["identity"]
    assert pickle.loads(pickle.dumps(FrameScores(Clarity(), "key"))) == FrameScores(
        Clarity(), "key"
    )


def test_unsupported_operators_are_rejected() -> None:
    similarity = CaptionSimilarity(ImageFeatures("ViT-B-32"))
    with pytest.raises(ValueError, match="CaptionSimilarity reads `caption`"):
        FrameScores(similarity)
    with pytest.raises(ValueError, match="Topics writes topic, topic_score: `given`"):
        FrameScores(Topics(), given="topic")
    with pytest.raises(ValueError, match="PerceptualHash writes phash, tiny_thumbnail: `given`"):
        FrameScores(PerceptualHash(), given="hash")
    with pytest.raises(ValueError, match="`given` is empty"):
        FrameScores(Clarity(), given="")


def test_all_images_adds_the_minimum_and_maximum_score_of_each_sample(images: list[Pixels]) -> None:
    scorer = FrameScores(Reddest(), all_images=True)
    batch = table([clip(*images[:3], None), clip(), clip(None)])
    batch = batch.rename_columns(["all_images", "error"])
    assert scorer.encoder is not None
    rows = scorer(scorer.encoder(batch)).select(["red", "red_min", "red_max"]).to_pylist()
    reds = [float(p[..., 0].mean()) for p in images[:3]]
    # With `all_images`, the main score is the maximum instead of the mean.
    expected = {"red": max(reds), "red_min": min(reds), "red_max": max(reds)}
    # A sample without images scores 0, and a sample with only a failed image scores null.
    assert rows == [pytest.approx(expected, 1e-3), *(dict.fromkeys(expected, v) for v in (0, None))]


def test_a_detector_describes_the_image_with_its_highest_score() -> None:
    # `saying(topic, score)` creates an image for which `Named` reports these values.
    batch = table([clip(saying(1, 0.5), saying(2, 0.9), saying(1, 0.6))])
    scored = FrameScores(Named(), all_images=True)(batch.rename_columns(["all_images", "error"]))
    assert (scored["topic"][0].as_py(), scored["topic_score"][0].as_py()) == (
        "topic 2",
        pytest.approx(0.9),
    )
