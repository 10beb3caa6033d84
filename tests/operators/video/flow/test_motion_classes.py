"""Classes of known motion: the cases of tests/motion_cases.py, and decisions at their edges."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from nextscale.infra.video.decode import read_frames
from nextscale.infra.video.file import VideoFile
from nextscale.operators.video.flow.motion_classes import CLASSES, MotionRule, MotionVerdict
from nextscale.operators.video.flow.motion_statistics import STATISTICS, Pair
from nextscale.operators.video.flow.optical_flow import Flow
from tests.motion_cases import ACROSS_S, SHORT_S, TRUTH, Case, cases, make

NOTHING: dict[str, float | None] = dict.fromkeys(name for name, *_ in STATISTICS)
AT_REST = NOTHING | {"short_s": 0.125, "across_s": 2.0, "short_detail_fraction": 0.5}


@pytest.fixture(scope="module", autouse=True)
def one_thread() -> Iterator[None]:
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(threads)


def pairs_of(case: Case, flow: Flow) -> tuple[Pair, Pair]:
    short, across = flow.flow([(case.now, case.after), (case.before, case.now)])
    assert short is not None
    assert across is not None
    return Pair(case.now, case.after, short, SHORT_S), Pair(case.before, case.now, across, ACROSS_S)


def recalls(made: Sequence[Case], said: Sequence[MotionVerdict]) -> tuple[float, dict[str, float]]:
    """Return the accuracy, and the recall of each class."""
    num_correct = Counter(c.truth for c, v in zip(made, said, strict=True) if v.class_ == c.truth)
    num_cases = Counter(case.truth for case in made)
    return num_correct.total() / num_cases.total(), {
        name: num_correct[name] / num_cases[name] for name in CLASSES
    }


def test_cases_are_the_same_each_time_and_differ_by_seed() -> None:
    first, repeated, other = (make("tune", "pan", seed) for seed in (1, 1, 2))
    assert np.array_equal(first.now, repeated.now)
    assert np.array_equal(first.before, repeated.before)
    assert first.now.shape != other.now.shape or not np.array_equal(first.now, other.now)

    # Every motion class has at least one kind of case.
    assert set(TRUTH.values()) == set(CLASSES)


@pytest.mark.integration
def test_the_default_rule_with_both_pairs_is_the_most_accurate_on_known_motion() -> None:
    """Compare the default rule with the paper's rule, and with only the pair that is 2 s apart."""
    motion_cases = cases("report", seeds=range(200, 202))
    pairs = [pairs_of(case, Flow(method="dis")) for case in motion_cases]
    verdicts = [MotionRule().classify(*pair) for pair in pairs]
    accuracy, class_recalls = recalls(motion_cases, verdicts)
    assert accuracy >= 0.95
    assert min(class_recalls.values()) >= 0.75  # This allows one miss in the smallest class.

    # Without the short pair, or with the paper's rule, the accuracy is clearly lower.
    across_only_accuracy, _ = recalls(
        motion_cases, [MotionRule().classify(None, across) for _, across in pairs]
    )
    paper_accuracy, _ = recalls(
        motion_cases, [MotionRule(rule="paper").decide(verdict.statistics) for verdict in verdicts]
    )
    assert across_only_accuracy < accuracy - 0.05
    assert paper_accuracy < accuracy - 0.2


def test_a_verdict_contains_its_evidence_and_all_statistics() -> None:
    verdict = MotionRule().classify(*pairs_of(make("tune", "small_object", 1), Flow(method="dis")))
    assert verdict.class_ == "object"

    # The evidence names the time between the two frames in which the object has moved.
    assert "0.125 s" in verdict.evidence
    assert list(verdict.statistics) == [name for name, *_ in STATISTICS]


def test_a_frame_without_any_pair_is_static() -> None:
    for rule in (MotionRule(), MotionRule(rule="paper")):
        verdict = rule.classify(None, None)
        assert verdict.class_ == "static"
        assert set(verdict.statistics.values()) == {None}


@pytest.mark.parametrize("kind", ["pan", "small_object", "still"])
def test_the_first_candidate_is_classified_from_its_short_pair_alone(kind: str) -> None:
    """The short pair is a frame and its partner 1/8 s later. `TRUTH` has each kind's class."""
    short, _ = pairs_of(make("tune", kind, 1), Flow(method="dis"))
    assert MotionRule().classify(short, None).class_ == TRUTH[kind]


@pytest.mark.parametrize("kind", ["moved_between", "cut", "fade", "still"])
def test_the_last_candidate_is_classified_without_a_short_pair(kind: str) -> None:
    """The `across` pair is the previous candidate and this one. `TRUTH` has each kind's class."""
    _, across = pairs_of(make("tune", kind, 2), Flow(method="dis"))
    assert MotionRule().classify(None, across).class_ == TRUTH[kind]


def test_a_partner_from_another_scene_does_not_count_as_motion() -> None:
    """The frame is the last of its scene: the next candidate is the cut."""
    case = make("tune", "cut", 2)
    (flow_across_cut,) = Flow(method="dis").flow([(case.before, case.now)])
    assert flow_across_cut is not None

    # The frames of two scenes are passed as the short pair, which is 0.125 s apart.
    verdict = MotionRule().classify(Pair(case.before, case.now, flow_across_cut, 0.125), None)
    assert verdict.class_ == "static"


def test_flow_on_one_colour_is_noise() -> None:
    black = np.zeros((256, 256, 3), np.uint8)

    # The flow claims a shift of 3 pixels along each axis between two black frames.
    flow = np.full((256, 256, 2), 3, np.float32)
    assert MotionRule().classify(Pair(black, black, flow, 0.125), None).class_ == "static"


def test_a_fast_pan_explains_a_lost_scene_but_a_slow_pan_does_not() -> None:
    # In 2 s, 90% of the detail has disappeared. No keypoints match, but the colours are similar.
    scene_lost = AT_REST | {"across_unlike": 0.9, "across_points": 0.0, "across_colours": 0.4}

    # In these 2 s, the view of 256 pixels moves by 400 pixels, or by only 80.
    fast = scene_lost | {"short_camera_speed": 200.0}
    slow = scene_lost | {"short_camera_speed": 40.0}
    assert MotionRule().decide(fast).class_ == "camera"
    assert MotionRule().decide(slow).class_ == "cut"
    # Different colours indicate a cut, and many matching keypoints indicate the same scene.
    assert MotionRule().decide(fast | {"across_colours": 0.9}).class_ == "cut"
    assert MotionRule().decide(slow | {"across_points": 50.0}).class_ == "camera"


def test_a_change_of_contrast_is_a_fade_only_if_it_continues_or_is_large() -> None:
    # The detail remains, but the contrast has fallen to 75% since the previous candidate.
    darker = AT_REST | {"across_unlike": 0.1, "across_contrast": 0.75}

    # `short_contrast` is the further change in the next 1/8 s. A fade has the class "cut".
    assert MotionRule().decide(darker | {"short_contrast": 1.0}).class_ == "static"
    assert MotionRule().decide(darker | {"short_contrast": 0.9}).class_ == "cut"

    # Here, the contrast has halved, and its further change is unknown.
    assert MotionRule().decide(darker | {"across_contrast": 0.5}).class_ == "cut"


def test_a_static_camera_detects_a_moved_object_despite_imprecise_flow() -> None:
    # 2% of the frame has changed, but only half of the texture fits the camera's motion.
    moved = AT_REST | {"across_changed_fraction": 0.02, "across_camera_fraction": 0.5}

    # An object counts as moved from a shift of 2 pixels.
    assert MotionRule().decide(moved | {"across_object_shift": 10.0}).class_ == "object"
    assert MotionRule().decide(moved | {"across_object_shift": 1.0}).class_ == "static"

    # While the camera pans, the same change is not reliable evidence of an object.
    panned = moved | {"across_object_shift": 10.0, "short_camera_speed": 20.0}
    assert MotionRule().decide(panned).class_ == "camera"


def test_the_papers_rule_classifies_by_speed_direction_and_colours() -> None:
    rule = MotionRule(rule="paper")
    moving = AT_REST | {"short_speed": 20.0, "across_shift": 30.0, "across_colours": 0.1}
    assert rule.decide(AT_REST).class_ == "static"

    # Flow with a direction variance below 0.02 is camera motion.
    assert rule.decide(moving | {"short_direction_variance": 0.01}).class_ == "camera"
    assert rule.decide(moving | {"short_direction_variance": 0.5}).class_ == "object"

    # A shift above 160 pixels, or a colour distance above 0.7, is a cut.
    assert rule.decide(moving | {"across_shift": 200.0}).class_ == "cut"
    assert rule.decide(AT_REST | {"across_colours": 0.9}).class_ == "cut"

    # The flow of a zoom has all directions, so only the default rule recognises the camera.
    case = make("tune", "zoom_in", 1)
    pairs = pairs_of(case, Flow(method="dis"))
    assert rule.classify(*pairs).class_ == "object"
    assert MotionRule().classify(*pairs).class_ == "camera"


def test_the_threshold_for_cuts_must_be_a_fraction() -> None:
    with pytest.raises(ValueError, match=r"other_scene is 1\.0: choose between 0 and 1"):
        MotionRule(other_scene=1.0)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("name", "time_s", "class_"),
    [
        ("cars_topdown_30s.mp4", 6.0, "object"),  # A car arrives, and the exposure adapts.
        ("cars_topdown_30s.mp4", 14.0, "static"),
        ("bbb_0_30.webm", 6.0, "camera"),  # The camera descends, with parallax.
        ("bbb_0_30.webm", 12.0, "cut"),
        ("bbb_5s.mp4", 2.0, "object"),
        ("persons_static_139s.mp4", 12.0, "static"),
        ("flower_bloom.mp4", 2.0, "object"),
    ],
)
def test_real_clips_get_the_class_that_a_person_assigned(
    assets: Path, name: str, time_s: float, class_: str
) -> None:
    file = VideoFile(str(assets / "videos"), name)

    # Decode the frame at `time_s`, its partner 1/8 s later, and the frame 2 s earlier.
    before, now = read_frames(file, [time_s - 2, time_s], 256, SHORT_S, 256)
    flow = Flow()
    previous, current, after = (
        flow.resize(rgb) for rgb in (before.rgb, now.rgb, now.partner) if rgb is not None
    )
    [raw] = flow.estimate_clips([[(current, after), (previous, current)]], dis_first=False)
    short, across = raw.refined().corrected()
    assert short is not None
    assert across is not None
    short_s = (now.partner_s or 0) - (now.timestamp_s or 0)
    across_s = 2.0
    verdict = MotionRule().classify(
        Pair(current, after, short, short_s), Pair(previous, current, across, across_s)
    )
    if verdict.class_ == "object":
        [verdict] = MotionRule().dismiss_parallax([verdict])
    assert verdict.class_ == class_, verdict.evidence


def test_a_change_of_lighting_is_not_motion() -> None:
    """A lamp, a cloud or the exposure changes a scene that stays the same."""
    for seed in (1, 3, 4, 7):
        case = make("tune", "light", seed)
        verdict = MotionRule().classify(*pairs_of(case, Flow(method="dis")))
        assert verdict.class_ == "static", f"{seed}: {verdict.evidence}"


def test_a_flash_is_not_a_fade() -> None:
    """The contrast returns within 1/8 s. Overexposed areas lose their details."""
    for seed in (1, 3):
        case = make("tune", "still", seed)

        # Only the middle of the three frames is 60% brighter.
        flash = np.clip(case.now * 1.6, 0, 255).astype(np.uint8)
        verdict = MotionRule().classify(*pairs_of(replace(case, now=flash), Flow(method="dis")))
        assert verdict.class_ == "static", f"{seed}: {verdict.evidence}"


def review(classes: str, prominences: Sequence[float], speed: float, **settings) -> str:
    """Return the first letters of a shot's classes after `dismiss_parallax`. X is a cut."""
    names = {"s": "static", "c": "camera", "o": "object", "x": "cut"}
    shot = [
        MotionVerdict(
            names[letter], "", NOTHING | {"short_prominence": value, "short_camera_speed": speed}
        )
        for letter, value in zip(classes, prominences, strict=True)
    ]
    letters = {name: letter for letter, name in names.items()}
    return "".join(letters[v.class_] for v in MotionRule(**settings).dismiss_parallax(shot))


def test_the_mean_prominence_of_a_shot_decides_for_all_its_frames() -> None:
    assert review("xoos", [0.05, 0.3, 0.1, 0.05], speed=2) == "xccc"
    assert review("xoos", [0.05, 0.6, 0.0, 0.05], speed=2) == "xoos"


def test_a_brief_subject_counts_if_it_is_very_prominent() -> None:
    assert review("cccccccoc", [0.02] * 7 + [0.7, 0.02], speed=9) == "cccccccoc"
    assert review("cccccccoc", [0.02] * 7 + [0.4, 0.02], speed=9) == "ccccccccc"


def test_a_tripod_the_papers_rule_and_a_threshold_of_zero_dismiss_nothing() -> None:
    assert review("sos", [0, 0.1, 0], speed=0.5) == "sos"
    assert review("sos", [0, 0.1, 0], speed=20, rule="paper") == "sos"
    assert review("sos", [0, 0, 0], speed=20, min_prominence=0) == "sos"
