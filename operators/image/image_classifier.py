"""Score images with any image classifier from Hugging Face transformers."""

from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import pyarrow as pa

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import images_of
from nextscale.infra.networks.devices import choose_dtype
from nextscale.infra.networks.hub import Checkpoint, find_checkpoint
from nextscale.infra.networks.memory import cache_models
from nextscale.infra.recipe_paths import PathOrName
from nextscale.infra.schema import column
from nextscale.operators.models.fixed_batches import (
    Inputs,
    Network,
    prepare_rows,
    run_fixed,
)
from nextscale.operators.operator import Operator

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class ImageClassifier(Operator):
    """Write the probability of chosen classes: one column per entry of ``columns``.

    Runs any model that `transformers.AutoModelForImageClassification` loads, for example a detector
    of NSFW images or watermarks, or a classifier of style or quality. The probabilities match the
    transformers pipeline ``image-classification``. A column with several classes gets their sum, or
    their maximum for a multi-label model (see ``problem_type`` in the model's config).

    Raises ConfigError (from ``prepare``) if the model has no trained head or lacks a class.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    version: ClassVar[int] = 2
    needs_device: ClassVar[bool] = True
    is_detector: ClassVar[bool] = True
    packages: ClassVar[tuple[str, ...]] = ("torch", "transformers")
    # The model and its revision are already covered by `identity`.
    not_in_output: ClassVar[tuple[str, ...]] = ("model", "revision", "batch_rows", "device")

    model: PathOrName  # Local folder of the classifier, or its hub id (`organisation/name`).
    # Maps each new column to one or more of the model's classes, such as
    # {nsfw: [porn, hentai], nsfw_sexy: sexy}.
    columns: dict[str, str | tuple[str, ...]]
    revision: str | None = None  # Hub revision of the model, as in `model: HUB_ID@REVISION`.
    batch_rows: int | None = None  # Images per forward pass. Default: 4 on a CPU and 32 on a GPU.
    # Device of the model: cpu, cuda, cuda:N, mps (untested), or auto to prefer cuda.
    device: str = "auto"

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
        check_range(self, ("batch_rows",), 1)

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
        """The model's hub commit, or the hashes of the files in its local folder."""
        return self.checkpoint.identity

    @property
    def memory_gb(self) -> float:
        return self.checkpoint.size_gb

    def prepare(self) -> None:
        """Download the model. Raises ConfigError unless it has a trained head with the classes."""
        self.checkpoint.check()
        folder = self.checkpoint.download()
        if not any(folder.glob("model*.safetensors")):
            raise ConfigError(f"model {self.model!r} has no safetensors weights: choose another")

        # Bypass the cache, so that this check does not keep the model in memory.
        network = load_classifier.__wrapped__(folder, "cpu")
        known = network.config.id2label.values()
        unknown: list[str] = []
        for classes in self._classes.values():
            unknown.extend(name for name in classes if name not in known)
        if unknown:
            raise ConfigError(
                f"model {self.model!r} does not have the class {unknown[0]!r}. Its classes are: "
                f"{', '.join(known)[:500]}"
            )

    def preprocess(self, batch: pa.Table) -> Inputs:
        """Convert each image to the model's input with the model's own image processor."""
        # The inputs are floats instead of uint8, because a processor may do more than normalise.
        return prepare_rows(lambda rgb: self._processor(rgb)["pixel_values"][0], images_of(batch))

    @property
    def _processor(self) -> Any:
        return _load_processor(self.checkpoint.download())

    def infer(self, batch: pa.Table, inputs: Inputs) -> pa.Table:
        """Classify the preprocessed images, and append one probability column per entry."""
        rows = run_fixed(inputs, self._load, self.batch_rows, self.device, is_thread_safe=True)
        for index, field in enumerate(self.writes):
            scores = [None if row is None else float(row[index]) for row in rows]
            batch = batch.append_column(field, pa.array(scores, field.type))
        return batch

    @property
    def _classes(self) -> dict[str, tuple[str, ...]]:
        """The class names for each output column, always as a tuple."""
        return {
            name: (classes,) if isinstance(classes, str) else classes
            for name, classes in self.columns.items()
        }

    def _load(self, device: str) -> Network:
        """Return a function that maps preprocessed images to probabilities [n, columns]."""
        import torch

        network = load_classifier(self.checkpoint.download(), device)
        config = network.config
        # The transformers pipeline chooses between sigmoid and softmax by the same rule.
        is_multi_label = (
            config.problem_type == "multi_label_classification" or config.num_labels == 1
        )
        class_ids_per_column = []
        for classes in self._classes.values():
            class_ids = [index for index, name in config.id2label.items() if name in classes]
            class_ids_per_column.append(class_ids)

        def classify(images: "Tensor") -> "Tensor":
            logits = network(images.to(network.dtype)).logits.float()
            if is_multi_label:
                scores = [logits.sigmoid()[:, ids].amax(dim=1) for ids in class_ids_per_column]
            else:
                scores = [logits.softmax(dim=-1)[:, ids].sum(dim=1) for ids in class_ids_per_column]
            return torch.stack(scores, dim=1).clamp(max=1)  # Rounding can push a sum above 1.

        return classify


@cache_models(4)
def load_classifier(folder: Path, device: str) -> Any:
    """Load the model in ``folder`` once per process: in fp32, or in bf16 on a GPU that has it.

    Raises ConfigError if weights are missing, for which transformers would use random values.
    """
    from transformers import AutoModelForImageClassification

    from nextscale.operators.models.transformers_encoder import load_weights

    dtype = choose_dtype("fp32" if device == "cpu" else "auto", device)
    return load_weights(AutoModelForImageClassification, folder, dtype).to(device)


@cache_models(4)
def _load_processor(folder: Path) -> Any:
    from nextscale.operators.models.transformers_encoder import load_processor

    return load_processor(folder)
