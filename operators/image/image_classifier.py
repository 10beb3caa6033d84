"""Score images with any image classifier from Hugging Face transformers."""

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels
from nextscale.infra.networks.devices import choose_dtype
from nextscale.infra.networks.memory import cache_models
from nextscale.infra.schema import column
from nextscale.operators.models.image_model import ImageModel

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class ImageClassifier(ImageModel):
    """Write the probability of chosen classes: one column per entry of ``columns``.

    Runs any model that `transformers.AutoModelForImageClassification` loads, for example a detector
    of NSFW images or watermarks, or a classifier of style or quality. The probabilities match the
    transformers pipeline ``image-classification``. A column with several classes gets their sum, or
    their maximum for a multi-label model (see ``problem_type`` in the model's config).

    Raises ConfigError (from ``prepare``) if the model has no trained head or lacks a class.
    """

    version: ClassVar[int] = 2
    is_detector: ClassVar[bool] = True
    is_thread_safe: ClassVar[bool] = True
    packages: ClassVar[tuple[str, ...]] = ("torch", "transformers")

    # Maps each new column to one or more of the model's classes, such as
    # {nsfw: [porn, hentai], nsfw_sexy: sexy}.
    columns: dict[str, str | tuple[str, ...]]

    def __post_init__(self) -> None:
        if not self.columns:
            raise ConfigError("`columns` is empty: map a column name to a class of the model")
        for name, classes in self.columns.items():
            if not name.isidentifier() or not classes:
                raise ConfigError(
                    f"columns: cannot write {classes!r} to {name!r}. Map a column name of letters, "
                    "digits and underscores to a class of the model"
                )
        super().__post_init__()

    @property
    def writes(self) -> pa.Schema:
        return pa.schema(
            [
                column(name, pa.float32(), "0..1", f"probability of {' or '.join(classes)}")
                for name, classes in self._classes.items()
            ]
        )

    @property
    def identity(self) -> str:
        """The model's hub commit, or the hashes of the files that transformers reads."""
        return self.checkpoint.identity

    def prepare(self) -> None:
        """Download the model. Raises ConfigError unless it has a trained head with the classes."""
        self.checkpoint.check()
        if not any(self.path.glob("model*.safetensors")):
            raise ConfigError(f"model {self.model!r} has no safetensors weights: choose another")

        known = self.load("cpu").config.id2label.values()
        unknown: list[str] = []
        for classes in self._classes.values():
            unknown.extend(name for name in classes if name not in known)
        if unknown:
            raise ConfigError(
                f"model {self.model!r} does not have the class {unknown[0]!r}. Its classes are: "
                f"{', '.join(known)[:500]}"
            )

    def to_input(self, image: Pixels) -> Any:
        # The inputs are floats instead of uint8, because a processor may do more than normalise.
        return _load_processor(self.path)(image)["pixel_values"][0]

    def load(self, device: str) -> Any:
        """Load the model in fp32, or in bf16 on a GPU that has it.

        Raises ConfigError if weights are missing, for which transformers would use random values.
        """
        from transformers import AutoModelForImageClassification

        from nextscale.operators.models.transformers_encoder import load_weights

        dtype = choose_dtype("fp32" if device == "cpu" else "auto", device)
        return load_weights(AutoModelForImageClassification, self.path, dtype)

    def score(self, network: Any, inputs: "Tensor") -> "Tensor":
        import torch

        config = network.config
        logits = network(inputs.to(network.dtype)).logits.float()
        # The transformers pipeline chooses between sigmoid and softmax by the same rule.
        is_multi_label = (
            config.problem_type == "multi_label_classification" or config.num_labels == 1
        )
        scores = []
        for classes in self._classes.values():
            ids = [index for index, name in config.id2label.items() if name in classes]
            if is_multi_label:
                scores.append(logits.sigmoid()[:, ids].amax(dim=1))
            else:
                scores.append(logits.softmax(dim=-1)[:, ids].sum(dim=1))
        return torch.stack(scores, dim=1).clamp(max=1)  # Rounding can push a sum above 1.

    @property
    def _classes(self) -> dict[str, tuple[str, ...]]:
        """The class names for each output column, always as a tuple."""
        return {
            name: (classes,) if isinstance(classes, str) else classes
            for name, classes in self.columns.items()
        }


@cache_models(4)
def _load_processor(folder: Path) -> Any:
    from nextscale.operators.models.transformers_encoder import load_processor

    return load_processor(folder)
