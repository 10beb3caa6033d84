"""Probabilities by any image classifier of Hugging Face transformers."""

from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import pyarrow as pa

from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, images_of
from nextscale.infra.schema import column
from nextscale.operators.models.fixed_batches import Network, run_fixed
from nextscale.operators.models.model_files import hash_folder

if TYPE_CHECKING:
    from torch import Tensor

_WEIGHTS = "model*.safetensors*"  # in one file, or in several with an index
_FILES = ("config.json", "preprocessor_config.json", _WEIGHTS)


@dataclass(frozen=True)
class ImageClassifier:
    """Write the probability of chosen classes: one column per entry of ``columns``.

    Runs any model that `transformers.AutoModelForImageClassification` loads, for example a detector
    of NSFW images or watermarks, or a classifier of style or quality. Probabilities are those of
    the transformers pipeline ``image-classification``. For several classes in one column, they are
    added, or for a multi-label model (see ``problem_type`` in its config) the highest is taken.

    Raises ValueError (from ``identity``) if the model is not found, is not stored as safetensors,
    or does not have the classes.
    """

    reads: ClassVar[tuple[str, ...]] = ("image", "error")
    version: ClassVar[int] = 1
    not_in_output: ClassVar[tuple[str, ...]] = ("model", "revision")  # their hash is the identity

    model: str  # a local folder, or a hub id (`organisation/name`) to download
    # Column name -> class or classes, such as {nsfw: [porn, hentai], nsfw_sexy: sexy}.
    columns: dict[str, str | tuple[str, ...]]
    revision: str | None = None  # of a hub id: commit, tag or branch; default: the main branch
    batch_rows: int = 16  # images per forward pass
    device: str = "cpu"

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

    @property
    def identity(self) -> str:
        """Hashes of the weights, the config and the preprocessor config."""
        folder = find_model(self.model, self.revision)
        _check_classes(self.model, folder, [c for some in self._classes.values() for c in some])
        return hash_folder(folder, *_FILES)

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

        network, processor = load_classifier(find_model(self.model, self.revision), self.device)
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

    Raises ValueError if weights are missing, for example those of the classification layer.
    """
    from transformers import AutoImageProcessor, AutoModelForImageClassification

    network, report = AutoModelForImageClassification.from_pretrained(
        folder, use_safetensors=True, dtype="float32", output_loading_info=True
    )
    if missing := sorted(report["missing_keys"]):
        raise ValueError(
            f"{folder} has no weights for {missing[0]}: choose a model that was trained for image "
            "classification"
        )
    processor = AutoImageProcessor.from_pretrained(folder)
    return network.eval().requires_grad_(False).to(device), processor


def find_model(model: str, revision: str | None = None) -> Path:
    """Return the folder of a model; a hub id is downloaded unless it is in the local cache.

    Raises ValueError if there is no such folder or hub id.
    """
    return Path(model) if Path(model).is_dir() else _download(model, revision)


@lru_cache
def _download(hub_id: str, revision: str | None) -> Path:
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import HfHubHTTPError, HFValidationError, LocalEntryNotFoundError

    try:
        return Path(snapshot_download(hub_id, revision=revision, allow_patterns=list(_FILES)))
    except (HfHubHTTPError, HFValidationError, LocalEntryNotFoundError) as error:
        reason = " ".join(str(error).split())
        raise ValueError(
            f"model {hub_id!r} is not a local folder and cannot be downloaded ({reason}). Check "
            "`model` and `revision`"
        ) from None


def _check_classes(model: str, folder: Path, classes: list[str]) -> None:
    from transformers import AutoConfig

    if not any(folder.glob(_WEIGHTS)):
        raise ConfigError(f"model {model!r} has no safetensors weights: choose one that has them")
    known = AutoConfig.from_pretrained(folder).id2label.values()
    if unknown := [name for name in classes if name not in known]:
        raise ConfigError(
            f"model {model!r} does not have the class {unknown[0]!r}. Its classes are: "
            f"{', '.join(known)}"
        )
