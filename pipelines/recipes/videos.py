"""Recipes of videos: clips become interleaved documents of frames and transition texts."""

from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

from nextscale.infra.errors import ConfigError
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.image.clarity import Clarity
from nextscale.operators.image.frame_scores import (
    FrameScores,
    is_for_images,
    needs_all_images,
    with_decoder,
)
from nextscale.operators.image.topics import Topics
from nextscale.operators.operator import Operator
from nextscale.operators.video.candidate_frames import CandidateFrames
from nextscale.operators.video.clip_probe import ClipProbe
from nextscale.operators.video.flow.motion_classes import MotionRule
from nextscale.operators.video.flow.optical_flow import Flow
from nextscale.operators.video.motion import Motion
from nextscale.operators.video.shots import Shots
from nextscale.operators.vlm.transitions import Transitions
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.recipes.recipe import LevelDocuments, Recipe, ScoreGroup


def default_scores() -> tuple[ScoreGroup, ...]:
    return (
        ScoreGroup(name="heuristics", operators=(Clarity(), Motion())),
        ScoreGroup(name="models", operators=(Aesthetics(), Topics())),
    )


@dataclass(frozen=True, kw_only=True)
class Clips:
    """How videos become clips, and which scores come with them."""

    shots: Shots | None = None  # cuts videos where the scene changes; null keeps files and spans
    probe: ClipProbe = field(default_factory=ClipProbe)  # which frames are decoded for scores
    # Score column -> key of the metadata. A given number is used, other clips are scored.
    given: dict[str, str] = field(default_factory=dict)
    pool: Pool = field(default_factory=lambda: Pool(unit_rows=32, batch_rows=8))


@dataclass(frozen=True, kw_only=True)
class Frames:
    """Which frames of a clip become images of its document (see `FrameSelection`)."""

    every_s: float = 2.0  # distance of the candidates; the paper uses 0.5 frames per second (5.4)
    partner_gap_s: float = 0.125  # motion is measured between a candidate and this much later
    max_candidates: int = 64
    max_frames: int | None = None  # null: 5 up to level 512, 3 above
    min_frames: int = 2
    flow: Flow = field(default_factory=Flow)
    dis_first: bool = True  # if `flow` is RAFT on a CPU: use it only where DIS is uncertain
    rule: MotionRule = field(default_factory=MotionRule)
    limit_s: float = 60.0  # a clip that takes longer to decode fails
    pool: Pool = field(default_factory=lambda: Pool(unit_rows=16, batch_rows=4))


@dataclass(frozen=True, kw_only=True)
class TransitionTexts:
    """The texts of a clip's document: its caption, and what happens between its frames."""

    operator: Transitions = field(default_factory=Transitions)
    rules: tuple[Rule, ...] = ()  # for captioned clips, over all scores and caption columns
    pool: Pool = field(default_factory=lambda: Pool(unit_rows=64, batch_rows=32))


@dataclass(frozen=True, kw_only=True, repr=False)
class VideoRecipe(Recipe):
    """A recipe whose sources contain videos."""

    media: ClassVar[str] = "video"
    images_per_document: ClassVar[int] = 4
    inner_images: ClassVar[str] = "frames"

    scores: tuple[ScoreGroup, ...] = field(default_factory=default_scores)
    clips: Clips = field(default_factory=Clips)
    frames: Frames = field(default_factory=Frames)
    transitions: TransitionTexts = field(default_factory=TransitionTexts)
    documents: LevelDocuments = field(default_factory=LevelDocuments)

    def __post_init__(self) -> None:
        self._convert_sections()
        written = {n for group in self.scores for op in group.operators for n in op.writes.names}
        for column, key in self.clips.given.items():
            if column not in written:
                raise ConfigError(
                    f"clips.given names `{column}`, which no operator of `scores` writes: add its "
                    "operator, which scores the clips without a given value"
                )
            if not key:
                raise ConfigError(f"clips.given.{column} is empty: name a key of the metadata")
        super().__post_init__()

    @property
    def level(self) -> int:
        return self.documents.level

    @property
    def caption_rules(self) -> tuple[Rule, ...]:
        return self.transitions.rules

    @property
    def endpoints(self) -> tuple[Any, ...]:
        return (*super().endpoints, self.transitions.operator)

    def check_sampling(self) -> None:
        if self.clips.shots is not None:
            raise ConfigError(
                "`clips.shots` is set, but only complete clips can be sampled: use a table of clips"
            )

    def media_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        operators = [self._for_clips(operator, group) for operator in group.operators]
        return (self._probe, *with_decoder(self._candidates, operators))

    @property
    def _candidates(self) -> CandidateFrames:
        """The decoder of the frames among which `frames` selects, at the size for scores."""
        section, probe = self.frames, self.clips.probe
        try:
            times = ClipProbe(
                short_side=probe.short_side,
                crop_bars=probe.crop_bars,
                every_s=section.every_s,
                max_candidates=section.max_candidates,
                partner_gap_s=None,
                limit_s=section.limit_s,
            )
        except ValueError as error:
            raise ConfigError(f"`frames`: {error}") from None
        return CandidateFrames(times)

    @property
    def _probe(self) -> ClipProbe:
        """The probe, with both frames of a pair at the size that optical flow needs."""
        probe = self.clips.probe
        flows = [o.flow for g in self.scores for o in g.operators if isinstance(o, Motion)]
        side = max([probe.partner_short_side, *(flow.short_side for flow in flows)])
        return replace(probe, partner_short_side=side)

    def _for_clips(self, operator: Operator, group: ScoreGroup) -> Operator:
        """Image operators run on each frame; operators that read frames or metadata run as is."""
        keys = [self.clips.given[n] for n in operator.writes.names if n in self.clips.given]
        given = keys[0] if keys else None
        if isinstance(operator, Motion):
            return replace(operator, given=given)
        if is_for_images(operator):
            return FrameScores(operator, given, needs_all_images(operator, group.all_images))
        return operator
