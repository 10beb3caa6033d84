"""Show a model the image that is trained on: with its boxes blurred and its transforms applied."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Any, ClassVar

import numpy as np
import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.schema import digest
from nextscale.infra.tables.records import canonical
from nextscale.operators.columns import compute_rows
from nextscale.operators.image.blurred_boxes import read_boxes
from nextscale.operators.image.probe import Probe
from nextscale.operators.image.transform import Transform, chain_transforms
from nextscale.operators.vlm.answers import Failure
from nextscale.operators.vlm.shown import Shown, hash_pixels


@dataclass(frozen=True)
class ImageChanges:
    """How documents change their images. It is set from the section `documents`."""

    not_in_output: ClassVar[tuple[str, ...]] = ("probe",)

    blur_boxes: str | None = None  # The field of the metadata with the boxes to blur.
    transforms: tuple[Transform, ...] = ()  # The functions that change each image.
    probe: Probe = field(default_factory=Probe)  # How the images are decoded.

    @property
    def columns(self) -> tuple[str, ...]:
        """The columns that decide the changes."""
        names = ["metadata"] if self.blur_boxes else []
        names += (name for transform in self.transforms for name in transform.reads)
        return tuple(dict.fromkeys(names))

    def apply(
        self, batch: pa.Table, images: Sequence[Shown | None], errors: list[Failure | None]
    ) -> list[Shown | None]:
        """Return the changed image of each row, given its unchanged one.

        An image that stays as it is keeps its stored answers. A row with invalid boxes, or whose
        transform raises, gets an entry in ``errors`` instead.
        """
        values = batch.select([*self.columns, "error"]).to_pylist()
        rows = zip(images, batch["bytes"], values, strict=True)
        identity = self._identify_transforms()
        return compute_rows(errors, "probe", rows, lambda row: self._change(*row, identity))

    def _identify_transforms(self) -> str | None:
        """Return a hash of the transforms, or None if one has neither a source nor a version."""
        try:
            return digest(canonical(self.transforms))
        except ConfigError, TypeError:  # Ray datasets need no fingerprint, and accept any options.
            return None

    def _change(
        self, image: Shown | None, file: pa.Scalar, row: dict[str, Any], identity: str | None
    ) -> Shown | None:
        boxes = read_boxes(row["metadata"], self.blur_boxes) if self.blur_boxes else None
        change = chain_transforms(self.transforms, row)
        if image is None or not (boxes or change):
            return image

        [view] = image.views
        probe = replace(self.probe, short_side=view.short_side, full_size=False)

        @cache
        def blur() -> Pixels:
            return probe.decode_file(file.as_py(), boxes).rgb

        if boxes:
            blurred = digest(repr(boxes.corners.tolist()), repr(boxes.original))
            view = view._replace(part=f"{view.part} blurred {blurred}")
            image = Shown([view], lambda: [blur()])
        if change is None:
            return image
        # Only its result shows whether an edit of a transform matters for this image.
        changed = change(blur())
        if np.array_equal(changed, blur()):
            return image
        result = view._replace(part=f"{view.part} changed {hash_pixels(changed)}")
        if identity is None:
            return Shown([result], lambda: [changed])
        values = [row[name] for transform in self.transforms for name in transform.reads]
        inputs = view._replace(part=f"{view.part} changed by {digest(identity, repr(values))}")
        return Shown([result], lambda: [changed], [inputs])
