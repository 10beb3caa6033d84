"""Probabilities by any image classifier of Hugging Face transformers."""

from dataclasses import dataclass
from functools import cached_property, lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, images_of
from nextscale.infra.schema import column
from nextscale.operators.models.fixed_batches import Network, choose_device, run_fixed
from nextscale.operators.models.hub import Checkpoint, find_checkpoint

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class ImageClassifier:
    """Write the probability of chosen classes: one column per entry of ``columns``.

    Runs any model that `transformers.AutoModelForImageClassification` loads, for example a detector
    of NSFW images or watermarks, or a classifier of style or quality. Probabilities are those of
    the transformers pipeline ``image-classification``. For several classes in one column, they are
    added, or for a multi-label model (see ``problem_type`` in its config) the highest is taken.

    Raises ConfigError (from ``prepare``) if the model has no trained head or lacks a class.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    version: ClassVar[int] = 2
    packages: ClassVar[tuple[str, ...]] = ("torch", "transformers")
    not_in_output: ClassVar[tuple[str, ...]] = ("model", "revision")  # their hash is the identity

    model: str  # a local folder, or a hub id (`organisation/name`) to download
    # Column name -> class or classes, such as {nsfw: [porn, hentai], nsfw_sexy: sexy}.
    columns: dict[str, str | tuple[str, ...]]
    revision: str | None = None  # of a hub id: commit, tag or branch; default: the main branch
    batch_rows: int = 16  # images per forward pass
    device: str = "auto"  # cpu, cuda or cuda:N; auto: a GPU if the worker has one

    def __post_init__(self) -> None:
        if not self.model:
            raise ConfigError("`model` is empty: set a local folder or a hub id")
        if not self.columns:
            raise ConfigError("`columns` is empty: map a column name to a class of the model")
        for name, classes in self.columns.items():
            if not name.isidentifier() or not classes:
                raise ConfigError(
                    f"columns: cannot write {classes!r} to {name!r}. Map a column name of letters, "
                    "digits and underscores to a class of the model"
                )
        if self.batch_rows < 1:
            raise ConfigError(f"batch_rows is {self.batch_rows}: choose at least 1")

    @property
    def writes(self) -> pa.Schema:
        return pa.schema(
            [
                column(name, pa.float32(), "0..1", f"probability of {' or '.join(classes)}")
                for name, classes in self._classes.items()
            ]
        )

    @cached_property
    def checkpoint(self) -> Checkpoint:
        return find_checkpoint(self.model, self.revision)

    @property
    def identity(self) -> str:
        """The commit, or the hashes of the folder's files."""
        return self.checkpoint.identity

    def prepare(self) -> None:
        """Download the model. Raises ConfigError unless it has a trained head with the classes."""
        self.checkpoint.check()
        folder = self.checkpoint.download()
        if not any(folder.glob("model*.safetensors")):
            raise ConfigError(f"model {self.model!r} has no safetensors weights: choose another")
        network, _ = load_classifier.__wrapped__(folder, "cpu")
        known = network.config.id2label.values()
        if unknown := [c for some in self._classes.values() for c in some if c not in known]:
            raise ConfigError(
                f"model {self.model!r} does not have the class {unknown[0]!r}. Its classes are: "
                f"{', '.join(known)[:500]}"
            )

    def __call__(self, batch: pa.Table) -> pa.Table:
        rows = run_fixed(images_of(batch), self._load, self.batch_rows, self.device)
        for i, field in enumerate(self.writes):
            scores = [None if row is None else float(row[i]) for row in rows]
            batch = batch.append_column(field, pa.array(scores, field.type))
        return batch

    @property
    def _classes(self) -> dict[str, tuple[str, ...]]:
        return {
            name: (classes,) if isinstance(classes, str) else classes
            for name, classes in self.columns.items()
        }

    def _load(self) -> Network[Pixels]:
        import torch
        from PIL import Image

        network, processor = load_classifier(self.checkpoint.download(), choose_device(self.device))
        config = network.config
        # As the pipeline of transformers decides it.
        is_multi_label = (
            config.problem_type == "multi_label_classification" or config.num_labels == 1
        )
        columns = [
            [i for i, label in config.id2label.items() if label in classes]
            for classes in self._classes.values()
        ]

        def prepare(rgb: Pixels) -> "Tensor":
            return processor(Image.fromarray(rgb), return_tensors="pt")["pixel_values"][0]

        def classify(images: "Tensor") -> "Tensor":
            logits = network(images).logits
            if is_multi_label:
                scores = [logits.sigmoid()[:, column].amax(1) for column in columns]
            else:
                scores = [logits.softmax(-1)[:, column].sum(1) for column in columns]
            return torch.stack(scores, 1).clamp(max=1)  # a sum may be rounded up

        return Network(prepare, classify)


@lru_cache(maxsize=4)
def load_classifier(folder: Path, device: str) -> tuple[Any, Any]:
    """Load the model in ``folder`` in fp32, and its image processor, once per process.

    Raises ConfigError if weights are missing, for which transformers would use random values.
    """
    import torch
    from transformers import AutoImageProcessor, AutoModelForImageClassification

    from nextscale.operators.models.transformers_encoder import load_weights

    network = load_weights(AutoModelForImageClassification, folder, torch.float32)
    return network.to(device), AutoImageProcessor.from_pretrained(folder)
