"""The base class of operators that score each image with one network."""

import os
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping
from dataclasses import KW_ONLY, dataclass, field
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
import pyarrow as pa
from numpy.typing import ArrayLike

from nextscale.infra.config import check_range
from nextscale.infra.errors import ConfigError
from nextscale.infra.image.pixels import Pixels, images_of
from nextscale.infra.networks.devices import check_device
from nextscale.infra.networks.hub import Checkpoint, find_checkpoint, hash_file
from nextscale.infra.networks.memory import cache_models
from nextscale.infra.recipe_paths import PathOrName, as_written
from nextscale.infra.schema import column, digest
from nextscale.operators.models.fixed_batches import Inputs, Network, prepare_rows, run_fixed
from nextscale.operators.operator import Operator, default

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class ImageModel(Operator, ABC):
    """Write a network's scores for each image. Define `columns`, `to_input` and `load`.

    The network is loaded once in each process, on a GPU if there is one, while CPUs decode and
    resize the images. Batches are padded to one size, so a score does not depend on other rows.
    Failed rows get null. New weights recompute the scores.

    Raises ConfigError if ``model`` is neither a file, a folder nor a hub id.
    """

    needs_device: ClassVar[bool] = True
    packages: ClassVar[tuple[str, ...]] = ("torch",)
    # The model and its revision are already covered by `identity`.
    not_in_output: ClassVar[tuple[str, ...]] = ("model", "revision", "batch_rows", "device")
    # Whether the network keeps no state. Small runs then use all cores without Ray.
    is_thread_safe: ClassVar[bool] = False

    model: PathOrName  # The model's file or folder, or its hub id (`organisation/name`).
    _: KW_ONLY
    revision: str | None = None  # Hub revision of the model, as in `model: HUB_ID@REVISION`.
    batch_rows: int | None = None  # Images per forward pass. Default: 4 on a CPU and 32 on a GPU.
    # Device of the model: cpu, cuda, cuda:N, mps (untested), or auto to prefer cuda.
    device: str = "auto"

    def __post_init__(self) -> None:
        if not self.model:
            raise ConfigError("`model` is empty: set a local folder or a hub id")
        if isinstance(self.columns, str) or not self.columns:
            raise ConfigError(f'`columns` is {self.columns!r}: name the scores, as in ("quality",)')
        check_range(self, ("batch_rows",), 1)
        check_device(self.device, allow_mps=True)

    @default
    def columns(self) -> Collection[str]:
        """The names of the scores, in the order of the network's outputs."""
        return ()

    @abstractmethod
    def to_input(self, image: Pixels) -> ArrayLike:
        """Convert an RGB image, uint8 [h, w, 3], to an array whose shape is the same for all.

        This runs on CPUs. Keep the type uint8 if you can, because the result travels to the GPU.
        """

    @abstractmethod
    def load(self, device: str) -> Any:
        """Return the network in `path`. A PyTorch module is then moved to ``device``."""

    def score(self, network: Any, inputs: "Tensor") -> "Tensor":
        """Return the scores [n, columns] or [n] for n stacked results of `to_input`."""
        return network(inputs)

    @cached_property
    def checkpoint(self) -> Checkpoint:
        """The model's version. Workers receive it from the driver."""
        if Path(self.model).is_file():
            return Checkpoint(self.model)
        if Path(self.model).suffix in (".pt", ".pth", ".ckpt", ".safetensors", ".onnx"):
            raise ConfigError(f"model {as_written(self.model)!r} does not exist: correct its path")
        return find_checkpoint(self.model, self.revision)

    @property
    def path(self) -> Path:
        """The local file or folder of ``model``. A model of the hub is downloaded first."""
        return self.checkpoint.download()

    @property
    def identity(self) -> str:
        """The model's commit on the hub, or a hash of all its local files."""
        if self.checkpoint.commit:
            return self.checkpoint.identity
        hashes = {str(file.relative_to(self.path)): hash_file(file) for file in self._files}
        return digest(repr(hashes))

    @property
    def memory_gb(self) -> float:
        if self.checkpoint.commit:
            return self.checkpoint.size_gb
        return sum(file.stat().st_size for file in self._files) / 1e9

    @property
    def _files(self) -> list[Path]:
        """The files of a local model, without the caches that change although it does not."""
        if self.path.is_file():
            return [self.path]
        files = []
        for folder, subfolders, names in os.walk(self.path, followlinks=True):
            subfolders[:] = [name for name in subfolders if not name.startswith((".", "__pycache"))]
            files += [Path(folder, name) for name in names]
        return sorted(filter(Path.is_file, files))

    @property
    def writes(self) -> pa.Schema:
        meaning = f"computed by {type(self).__name__}"
        return pa.schema([column(name, pa.float32(), "", meaning) for name in self.columns])

    def prepare(self) -> None:
        self.checkpoint.download()

    def preprocess(self, batch: pa.Table) -> Inputs:
        return prepare_rows(self._to_array, images_of(batch))

    def _to_array(self, image: Pixels) -> ArrayLike:
        result = self.to_input(image)
        if result is None or isinstance(result, Mapping):
            raise TypeError(f"`to_input` has returned {type(result).__name__}: return one array")
        return result

    def infer(self, batch: pa.Table, inputs: Inputs) -> pa.Table:
        rows = run_fixed(
            inputs, self._network, self.batch_rows, self.device, is_thread_safe=self.is_thread_safe
        )
        for index, field_ in enumerate(self.writes):
            scores = [None if row is None else float(row[index]) for row in rows]
            batch = batch.append_column(field_, pa.array(scores, field_.type))
        return batch

    def _network(self, device: str) -> Network:
        network = _load(_CacheKey(type(self), repr(self), self), self.path, device)
        return partial(self._score_columns, network)

    def _score_columns(self, network: Any, inputs: "Tensor") -> "Tensor":
        import torch

        result = self.score(network, inputs)
        if not isinstance(result, torch.Tensor | np.ndarray):
            raise TypeError(
                f"the scores are {type(result).__name__}: define `score`, and return one tensor"
            )
        scores = torch.as_tensor(result)
        expected = (len(inputs), len(self.columns))
        if tuple(scores.reshape(len(scores), -1).shape) != expected:
            raise ValueError(
                f"the scores have the shape {tuple(scores.shape)}, expected {expected}: define "
                "`score`, and return one value for each image and each of the `columns`"
            )
        return scores.reshape(expected)


@dataclass(frozen=True)
class _CacheKey:
    """Identifies a model even if its fields cannot be hashed."""

    class_: type
    parameters: str
    model: ImageModel = field(compare=False)


@cache_models(4)
def _load(key: _CacheKey, _path: Path, device: str) -> Any:
    """Load a network. The cache uses ``_path`` to notice changed files."""
    import torch

    network = key.model.load(device)
    if network is None or isinstance(network, Mapping):
        raise TypeError("`load` has returned no network: create one, and load its weights")
    return network.to(device).eval() if isinstance(network, torch.nn.Module) else network
