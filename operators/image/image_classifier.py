"""Probabilities by any image classifier of Hugging Face transformers."""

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
    needs_device: ClassVar[bool] = True
    is_detector: ClassVar[bool] = True
    packages: ClassVar[tuple[str, ...]] = ("torch", "transformers")
    # The identity has the hash of the model.
    not_in_output: ClassVar[tuple[str, ...]] = ("model", "revision", "batch_rows", "device")

    model: PathOrName  # a local folder, or a hub id (`organisation/name`) to download
    # Column name -> class or classes, such as {nsfw: [porn, hentai], nsfw_sexy: sexy}.
    columns: dict[str, str | tuple[str, ...]]
    revision: str | None = None  # the same as `model: HUB_ID@REVISION`
    batch_rows: int | None = None  # images per forward pass; null: 16 on a CPU, 32 on a GPU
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
        """The commit, or the hashes of the folder's files."""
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
        network = load_classifier.__wrapped__(folder, "cpu")
        known = network.config.id2label.values()
        if unknown := [c for some in self._classes.values() for c in some if c not in known]:
            raise ConfigError(
                f"model {self.model!r} does not have the class {unknown[0]!r}. Its classes are: "
                f"{', '.join(known)[:500]}"
            )

    def __call__(self, batch: pa.Table) -> pa.Table:
        return self.infer(batch, self.preprocess(batch))

    def preprocess(self, batch: pa.Table) -> Inputs:
        # Floats instead of bytes, because processors may do more than to normalise them.
        return prepare_rows(lambda rgb: self._processor(rgb)["pixel_values"][0], images_of(batch))

    @property
    def _processor(self) -> Any:
        return _load_processor(self.checkpoint.download())

    def infer(self, batch: pa.Table, inputs: Inputs) -> pa.Table:
        rows = run_fixed(inputs, self._load, self.batch_rows, self.device)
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

    def _load(self, device: str) -> Network:
        import torch

        network = load_classifier(self.checkpoint.download(), device)
        config = network.config
        # As the pipeline of transformers decides it.
        is_multi_label = (
            config.problem_type == "multi_label_classification" or config.num_labels == 1
        )
        columns = [
            [i for i, label in config.id2label.items() if label in classes]
            for classes in self._classes.values()
        ]

        def classify(images: "Tensor") -> "Tensor":
            logits = network(images.to(network.dtype)).logits.float()
            if is_multi_label:
                scores = [logits.sigmoid()[:, column].amax(1) for column in columns]
            else:
                scores = [logits.softmax(-1)[:, column].sum(1) for column in columns]
            return torch.stack(scores, 1).clamp(max=1)  # a sum may be rounded up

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
