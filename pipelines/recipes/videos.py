"""Recipes of videos: clips become interleaved documents of frames and transition texts."""

from dataclasses import dataclass, field, replace
from typing import Any, ClassVar

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import ALL_IMAGES
from nextscale.infra.tables.names import Tables
from nextscale.operators.embeddings.reference_images import ReferenceImages
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.image.clarity import Clarity
from nextscale.operators.image.frame_scores import (
    FrameScores,
    is_for_images,
    needs_all_images,
    with_decoder,
)
from nextscale.operators.image.probe import Probe
from nextscale.operators.image.topics import Topics
from nextscale.operators.operator import Operator, name_of
from nextscale.operators.video.candidate_frames import CandidateFrames
from nextscale.operators.video.clip_probe import ClipProbe
from nextscale.operators.video.flow.motion_classes import MotionRule
from nextscale.operators.video.flow.optical_flow import Flow
from nextscale.operators.video.motion import Motion
from nextscale.operators.video.shots import Shots
from nextscale.operators.vlm.transitions import Transitions
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Usability
from nextscale.pipelines.engine.pool import Pool
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.recipes.sections import LevelDocuments, ScoreGroup
from nextscale.pipelines.sources.source import Source

# The ends of a clip may contain a transition or frames of another shot. They have no candidates for
# this many seconds, up to a quarter of the clip.
_MARGIN_S = 0.25


def default_scores() -> tuple[ScoreGroup, ...]:
    """Return the score groups of a video recipe without a `scores` section."""
    return (
        ScoreGroup(name="heuristics", operators=(Clarity(), Motion())),
        ScoreGroup(name="models", operators=(Aesthetics(), Topics())),
    )


@dataclass(frozen=True, kw_only=True)
class Clips:
    """How videos become clips, and which scores come with them."""

    # Cuts videos into clips where the scene changes. With null, each file or time span is one clip.
    shots: Shots | None = None
    probe: ClipProbe = field(default_factory=ClipProbe)  # How frames are decoded for scoring.
    # Maps a score column to a metadata key with precomputed scores. Only the clips without such a
    # value are scored.
    given: dict[str, str] = field(default_factory=dict)
    # The workers that search for cuts. Each row is a section of a video (`shots.section_s`).
    pool: Pool = field(default_factory=lambda: Pool(unit_rows=4, batch_rows=1))


@dataclass(frozen=True, kw_only=True)
class Frames:
    """Which frames of a clip become images of its document (see `FrameSelection`)."""

    # The most seconds between two candidate frames, which reach from the start to the end of a
    # clip. The paper uses 0.5 frames per second (section 5.4).
    every_s: float = 2.0
    # Each candidate is the sharpest of five frames within this many seconds of its time.
    sharpest_within_s: float = 0.08
    # Minimum number of candidate frames per clip. In short clips, they are closer than `every_s`.
    min_candidates: int = 3
    # Maximum number of candidate frames per clip. Longer clips get evenly spaced candidates.
    max_candidates: int = 64
    # Maximum number of frames per document. With null, it is 5 up to resolution 512, and 3 above.
    max_frames: int | None = None
    min_frames: int = 2  # Minimum number of kept frames. A clip with fewer gets no document.
    # The fraction of a frame that must differ from the previous kept one, at the packed size and
    # without the camera's motion. Frames with less change are only kept to reach `min_frames`.
    min_new_content: float = 0.015
    # Whether frames on both sides of a cut may be kept, as in the paper (5.4). Otherwise, all come
    # from the shot in which the most frames qualify.
    across_cuts: bool = False
    flow: Flow = field(default_factory=Flow)  # The optical flow method that measures motion.
    # Whether the faster optical flow DIS replaces RAFT on a CPU. With false, a CPU computes the
    # same flow as a GPU.
    dis_first: bool = True
    # The thresholds that classify a candidate frame's motion, which decides whether it is kept.
    rule: MotionRule = field(default_factory=MotionRule)
    limit_s: float = 60.0  # Time limit for decoding one clip, in seconds. A slower clip fails.
    # The workers that select the frames.
    pool: Pool = field(default_factory=lambda: Pool(unit_rows=16, batch_rows=4))

    def __post_init__(self) -> None:
        check_range(self, ("min_new_content",), 0, 1)


@dataclass(frozen=True, kw_only=True)
class TransitionTexts:
    """The texts of a clip's document: its caption, and what happens between its frames."""

    # The engine, model and prompts that write missing captions and the texts between frames.
    operator: Transitions = field(default_factory=Transitions)
    # Rules that filter clips after captioning. They may use all scores and caption columns.
    rules: tuple[Rule, ...] = ()
    # The workers that compute the transition texts.
    pool: Pool = field(default_factory=lambda: Pool(unit_rows=64, batch_rows=32))


@dataclass(frozen=True, kw_only=True, repr=False)
class VideoRecipe(Recipe):
    """A recipe whose sources contain videos."""

    media: ClassVar[str] = "video"
    dag: ClassVar[str] = "nextscale.pipelines.videos:build"
    images_per_document: ClassVar[int] = 4
    inner_images: ClassVar[str] = "frames"

    scores: tuple[ScoreGroup, ...] = field(default_factory=default_scores)
    clips: Clips = field(default_factory=Clips)  # How videos are cut into clips and decoded.
    frames: Frames = field(default_factory=Frames)  # How the frames of a document are chosen.
    # Where the texts come from that describe what happens between a clip's frames.
    transitions: TransitionTexts = field(default_factory=TransitionTexts)
    # The resolution and quality at which documents store their frames.
    documents: LevelDocuments = field(default_factory=LevelDocuments)

    def __post_init__(self) -> None:
        self._convert_sections()
        written: set[str] = set()
        for group in self.scores:
            written.update(group.columns.names)
        for column, key in self.clips.given.items():
            if column not in written:
                raise ConfigError(
                    f"clips.given names `{column}`, which no operator of `scores` writes: add its "
                    "operator, which scores the clips without a given value"
                )
            if not key:
                raise ConfigError(f"clips.given.{column} is empty: name a key of the metadata")
        super().__post_init__()

    def _use_encoder(self) -> None:
        """Also let the recipe's encoder compare the generated texts with their frames."""
        super()._use_encoder()
        operator = self.transitions.operator.with_recipe_encoder(self.encoder)
        object.__setattr__(self, "transitions", replace(self.transitions, operator=operator))

    @property
    def usability(self) -> Usability:
        return self.usability_by_size(self.documents.max_cropped)

    @property
    def level(self) -> int:
        return self.documents.level

    def index_kind(self, source: Source) -> Tables:
        return Tables.SAMPLES if self.clips.shots is None else Tables.VIDEOS

    @property
    def caption_rules(self) -> tuple[Rule, ...]:
        return self.transitions.rules

    @property
    def endpoints(self) -> tuple[Any, ...]:
        return (*super().endpoints, self.transitions.operator)

    @property
    def remarks(self) -> tuple[str, ...]:
        operator = self.transitions.operator
        if operator.asks_model or not operator.between_frames:
            return super().remarks
        return (f"{self.dataset} has no texts between its frames: see docs/guides/videos.md",)

    def check_sampling(self) -> None:
        if self.clips.shots is not None:
            raise ConfigError(
                "`clips.shots` is set, but only complete clips can be sampled: add "
                "clips.shots=null, which treats each file or span as one clip"
            )

    def media_operators(self, group: ScoreGroup) -> tuple[Operator, ...]:
        operators = [self._for_clips(operator, group) for operator in group.operators]
        probe = self._probe
        if group.num_frames:
            probe = replace(probe, num_frames=group.num_frames, every_s=None)
        return (probe, *with_decoder(self._candidates, operators))

    def _check_num_frames(self) -> None:
        """Raise ConfigError if a group changes its frames, although it measures whole clips."""
        for group in self.scores:
            others = [operator for operator in group.operators if not is_for_images(operator)]
            if group.num_frames and others:
                raise ConfigError(
                    f"scores.{group.name}.num_frames is for image operators: move "
                    f"{name_of(others[0])} to another group, or set clips.probe.num_frames"
                )

    def candidate_probe(self, short_side: int, partner_short_side: int) -> ClipProbe:
        """Return the decoder of candidate frames, with these short sides in pixels.

        The sizes do not affect which frames are decoded, so detectors and the frame selection see
        the same frames. Raises ConfigError for invalid settings.
        """
        try:
            return ClipProbe(
                short_side=short_side,
                partner_short_side=partner_short_side,
                crop_bars=self.clips.probe.crop_bars,
                every_s=self.frames.every_s,
                margin_s=_MARGIN_S,
                sharpest_within_s=self.frames.sharpest_within_s,
                min_candidates=self.frames.min_candidates,
                max_candidates=self.frames.max_candidates,
                limit_s=self.frames.limit_s,
            )
        except ValueError as error:
            raise ConfigError(f"`frames`: {error}") from None

    @property
    def _candidates(self) -> CandidateFrames:
        """The operator that decodes every frame that a document might use, at the scoring size."""
        # Detectors do not read partners, but a damaged partner changes which frame is chosen.
        probe = self.candidate_probe(self.clips.probe.short_side, partner_short_side=32)
        return CandidateFrames(probe)

    @property
    def _probe(self) -> ClipProbe:
        """The clip decoder, with a frame size that suffices for every `Motion` operator."""
        probe = self.clips.probe
        # Motion is measured between a frame and its "partner", a frame shortly after it.
        short_side = probe.partner_short_side
        for operator in self.listed_operators:
            if isinstance(operator, Motion):
                short_side = max(short_side, operator.flow.short_side)
        return replace(probe, partner_short_side=short_side)

    def _for_clips(self, operator: Operator, group: ScoreGroup) -> Operator:
        """Adapt an operator to clips, and pass it the metadata key of a precomputed score, if any.

        Image operators are wrapped so that they run on frames. Other operators run on the clip.
        """
        metadata_keys = [
            self.clips.given[column]
            for column in operator.writes.names
            if column in self.clips.given
        ]
        given_key = metadata_keys[0] if metadata_keys else None
        if isinstance(operator, Motion):
            return replace(operator, given=given_key)
        if isinstance(operator, ReferenceImages):
            methods = tuple(method for method in operator.by if method != "file")
            if not methods:
                raise ConfigError(
                    f"scores.{group.name}: `reference_images` has `by: [file]`, but the frames of "
                    "a clip are not files: add `hash`"
                )
            # References must lose their black bars if the frames do.
            probe = Probe(crop_bars=self.clips.probe.crop_bars)
            return self._compare_all_images(replace(operator, by=methods), ALL_IMAGES.name, probe)
        if is_for_images(operator):
            all_images = False if group.num_frames else group.all_images
            return FrameScores(operator, given_key, needs_all_images(operator, all_images))
        return operator
