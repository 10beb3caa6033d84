"""A trained model as a folder: ``config.json`` and safetensors, sharded above 5 GB.

    export("run/checkpoints/step-00001000", "model")        model = load_model("model")

Sampling and the next training stage (`TrainConfig.initialise_from`) read this folder. Parameters
are named as in the decoder. The config contains its shape, its vocabulary and its tokenizer.
"""

import io
import json
import os
import shutil
import tempfile
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file

from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.networks.latent_codebook import LatentCodebook
from nextscale.infra.sequence.layout import Vocabulary
from nextscale.infra.store.folders import (
    Location,
    cached_folder,
    download_files,
    is_url,
    list_files,
    locate,
    upload_files,
)
from nextscale.infra.store.storage import Storage
from nextscale.infra.training.checkpoint import (
    STATE,
    checksum,
    damaged_checkpoint,
    read_state,
    verify_checksums,
)
from nextscale.packing.packs import CODEBOOK
from nextscale.trainer import codebook
from nextscale.trainer.config import ModelConfig
from nextscale.trainer.model import Decoder, Weights

CONFIG = "config.json"
OF_PACKS = ("level", "schedules", "bitwise", "chat")
"""Metadata that a model takes from its packs, by way of the state of its checkpoint."""
_UNFINISHED = f".{CONFIG}.writing"  # marks the files of a killed export as ours
_LATER = "later_scales"  # folder of the model for the scales that `reinforce` has not trained


@dataclass(frozen=True)
class ModelMetadata:
    """The config of an exported model."""

    model: ModelConfig
    num_codes: int
    text_vocab_size: int
    code_dim: int
    tokenizer_id: str
    vocabulary_id: str
    step: int  # of the training run
    level: int = 256  # of the images in training, and the default of sampling
    text_ids: tuple[int, ...] | None = None  # of a restricted vocabulary; null: all
    trained_scales: int = 0  # of `reinforce`: the model in later_scales/ samples the others
    bitwise: bool = False  # whether the codes consist of bits, and `num_codes` is 2 ** bits
    schedules: tuple[str, ...] = ()  # the grids of `level`, for each aspect ratio
    chat: bool = False  # whether its prompts were messages in ChatML, and the default of sampling
    has_calibration: bool = False  # of the tokenizer `latent`, in codebook.safetensors
    model_type: Literal["nextscale"] = "nextscale"

    @property
    def vocabulary(self) -> Vocabulary:
        return Vocabulary(self.num_codes, self.text_vocab_size, self.bitwise)


def export(checkpoint: Location, folder: Location, dtype: torch.dtype = torch.bfloat16) -> None:
    """Write the model of a training checkpoint into ``folder``; the config comes last.

    Both may be URLs. Raises ConfigError if the checkpoint is invalid, or the folder already
    contains a model.
    """
    source, target = Storage(str(checkpoint)), Storage(str(folder))
    if not source.exists(STATE):
        advice = _last_checkpoint_below(checkpoint) or "a folder step-… in the checkpoints of a run"
        raise ConfigError(f"{checkpoint} is not a checkpoint: use {advice}")
    state = read_state(checkpoint)
    if target.is_file():
        raise ConfigError(f"{folder} is a file: use a folder")
    names = target.names()
    if CONFIG in names:
        raise ConfigError(f"{folder} already contains a model: use another folder, or remove it")
    weights = [name for name in names if ".safetensors" in name]
    if weights and _UNFINISHED not in names:
        raise ConfigError(f"{folder} already contains {weights[0]}: use another folder")
    if not target.is_local:
        target.check(writable=True)
    with tempfile.TemporaryDirectory(prefix="nextscale-") as temporary:
        files = Path(checkpoint) if source.is_local else Path(temporary, "checkpoint")
        model = Path(folder) if target.is_local else Path(temporary, "model")
        if not source.is_local:
            download_files(source, files)
        _write_model(checkpoint, files, state, model, dtype)
        if not target.is_local:
            target.write(_UNFINISHED, b"")
            for name in weights:
                target.remove(name)
            upload_files(model, target, sorted(list_files(model), key=lambda name: name == CONFIG))
            target.remove(_UNFINISHED)


def _last_checkpoint_below(folder: Location) -> Location | None:
    try:
        paths = [Path(path) for path, _, _ in Storage(str(folder)).find()]
    except FileNotFoundError:  # the bucket
        return None
    last = max((path.parent for path in paths if path.match(f"step-*/{STATE}")), default=None)
    return last and locate(folder, str(last))


def _write_model(
    checkpoint: Location, files: Path, state: dict[str, Any], folder: Path, dtype: torch.dtype
) -> None:
    """Write the model of a checkpoint, whose local copy is ``files``, into a local folder."""
    try:
        settings = state["settings"]
        shape = dict(settings["model"])
        code_dim = shape.pop("code_dim")
        weights = stored_weights(files / "engine", settings["zero_stage"])
        masters = {name: master for name, (master, _) in state["checksums"].items()}
        found = {name: checksum(values.contiguous()) for name, values in weights.items()}
        num_rows, bitwise = weights["vision.codebook"].shape[0], state["bitwise"]
        num_codes = 2**num_rows if bitwise else num_rows
        vocabulary = Vocabulary(num_codes, settings["text_vocab_size"], bitwise)
    except (OSError, RuntimeError, ValueError, KeyError, TypeError) as error:
        raise damaged_checkpoint(checkpoint, error) from None
    verify_checksums(checkpoint, masters, found)
    metadata = ModelMetadata(
        build(ModelConfig, shape),
        num_codes,
        vocabulary.text_size,
        code_dim,
        settings["tokenizer"],
        settings["vocabulary"],
        state["step"],
        state["level"],
        state["text_ids"],
        settings.get("trained_scales", 0),
        bitwise,
        tuple(state["schedules"]),
        state.get("chat", False),
        state.get("has_calibration", False),
    )
    latents = _read_latents(files, metadata)
    folder.mkdir(parents=True, exist_ok=True)
    (temporary := folder / _UNFINISHED).touch()
    if metadata.trained_scales:
        source, later = later_scales(local_model(settings["reference"])), folder / _LATER
        later.mkdir(exist_ok=True)
        for path in (*source.glob("*.safetensors*"), source / CONFIG):
            shutil.copyfile(path, later / path.name)
    if latents is not None:
        codebook.write(folder / CODEBOOK, latents, metadata.tokenizer_id)
    _save(weights, folder, dtype)
    temporary.write_text(json.dumps(asdict(metadata), indent=2) + "\n", encoding="utf-8")
    os.replace(temporary, folder / CONFIG)


def _read_latents(folder: Path, metadata: ModelMetadata) -> LatentCodebook | None:
    """Return the calibration of a checkpoint or a model, if it needs one. Raises ConfigError."""
    if not metadata.has_calibration:
        return None
    stored = codebook.read(folder / CODEBOOK, metadata.vocabulary.code_rows, metadata.tokenizer_id)
    assert isinstance(stored, LatentCodebook)
    return stored


def _save(weights: dict[str, Any], folder: Path, dtype: torch.dtype) -> None:
    """Write ``weights`` file by file, to convert only one file at a time in memory."""
    from huggingface_hub import split_torch_state_dict_into_shards

    for left in folder.glob("model*.safetensors*"):  # from a killed export
        left.unlink()
    shapes = {
        name: torch.empty(value.shape, dtype=dtype, device="meta")
        for name, value in weights.items()
    }
    split = split_torch_state_dict_into_shards(shapes)
    for name, tensors in split.filename_to_tensors.items():
        # DeepSpeed's tensors are views of a flat tensor, which safetensors rejects.
        copies = {key: weights.pop(key).contiguous().to(dtype, copy=True) for key in tensors}
        save_file(copies, folder / name, {"format": "pt"})
        (folder / name).chmod(0o644)  # safetensors makes it readable only for its owner
    if split.is_sharded:
        index = {"metadata": split.metadata, "weight_map": split.tensor_to_filename}
        (folder / "model.safetensors.index.json").write_text(json.dumps(index, indent=2) + "\n")


def local_model(folder: Location) -> Path:
    """Return the folder of a model, or a cached copy if it is a URL. Raises ConfigError."""
    if not is_url(folder):
        return Path(folder)
    storage = Storage(str(folder))
    storage.check()
    if not storage.exists(CONFIG):
        raise ConfigError(f"{folder} has no {CONFIG}: use a folder of `nextscale model export`")
    return cached_folder(storage)


def is_exported(folder: str | Path) -> bool:
    """Return whether `export` wrote the folder. Raises ConfigError if its config is damaged."""
    return (Path(folder) / CONFIG).exists() and _read(folder).get(
        "model_type"
    ) == ModelMetadata.model_type


def read_model_metadata(folder: str | Path) -> ModelMetadata:
    """Return the config of an exported model. Raises ConfigError if it is missing or invalid."""
    tree = _read(folder)
    if tree.get("model_type") != ModelMetadata.model_type:
        fix = "use a folder of `nextscale model export`"
        raise ConfigError(f"{folder} is not an exported model: {fix}")
    return build(ModelMetadata, tree, CONFIG)


def _read(folder: str | Path) -> dict[str, Any]:
    path = Path(folder) / CONFIG
    try:
        return dict(json.loads(path.read_text(encoding="utf-8")))
    except (OSError, ValueError, TypeError) as error:
        raise ConfigError(
            f"{path} is not readable ({error}): use a folder of `nextscale model export`"
        ) from None


def load_model(folder: str | Path, device: str | torch.device = "cpu") -> Decoder:
    """Return the exported decoder in evaluation mode, with the stored data type.

    Raises ConfigError if weights are missing or damaged, or their shapes differ from the config.
    """
    model, weights = open_model(folder)
    with torch.random.fork_rng([]):  # sampling must not change the random state of its caller
        model.materialize(weights, torch.device(device), weights["norm.weight"]().dtype)
    return model.eval()


def open_model(folder: str | Path) -> tuple[Decoder, Weights]:
    """Return the exported decoder on the device `meta`, and its weights. Raises as `load_model`."""
    metadata = read_model_metadata(folder)
    latents = _read_latents(Path(folder), metadata)
    with torch.device("meta"):
        model = Decoder(
            metadata.model, metadata.vocabulary, metadata.code_dim, metadata.text_ids, latents
        )
    stored = stored_tensors(folder)
    try:
        model.load_state_dict(
            {name: torch.empty(tensor.shape, device="meta") for name, tensor in stored.items()}
        )
    except RuntimeError as error:
        reason = " ".join(str(error).split())[:200]  # PyTorch writes a line per tensor
        raise ConfigError(
            f"weights in {folder} do not fit its config ({reason}): run `nextscale model export` "
            "again"
        ) from None
    return model, {name: stored[name] for name in model.state_dict()}


def later_scales(folder: str | Path) -> Path:
    """Return the folder of the exported model that samples the last scales."""
    later = Path(folder) / _LATER
    return later if read_model_metadata(folder).trained_scales else Path(folder)


def load_for_sampling(
    folder: str | Path, device: torch.device
) -> tuple[Decoder, dict[int, Decoder]]:
    """Return the model, and the decoders of later scales for `sample_images`. Raises ConfigError.

    On the CPU, they are in float32, which is faster than bfloat16.
    """
    first, trained = load_model(folder, device), read_model_metadata(folder).trained_scales
    later = {trained: load_model(later_scales(folder), device)} if trained else {}
    if device.type == "cpu":
        for model in (first, *later.values()):
            model.float()
    return first, later


@dataclass(frozen=True)
class StoredTensor:
    """A tensor in a safetensors file. Its call reads it."""

    path: Path
    name: str
    shape: list[int]

    def __call__(self) -> torch.Tensor:
        # A file that stayed open would keep all tensors in the memory of this process.
        with safe_open(str(self.path), framework="pt") as file:
            return file.get_tensor(self.name)


def stored_tensors(folder: str | Path) -> dict[str, StoredTensor]:
    """Return all tensors of the safetensors files, without reading them.

    Raises ConfigError if the folder has no such file, or a file is damaged.
    """
    files = sorted(path for path in Path(folder).glob("*.safetensors") if path.name != CODEBOOK)
    if not files:
        raise ConfigError(f"{folder} has no .safetensors file: use the folder of a model")
    tensors = {}
    for path in files:
        try:
            reader = safe_open(str(path), framework="pt")
        except (SafetensorError, OSError) as error:
            raise ConfigError(f"weights {path} are not readable: {error}") from None
        names: list[str] = reader.keys()  # type: ignore[no-untyped-call]
        for name in names:
            shape = reader.get_slice(name).get_shape()  # type: ignore[no-untyped-call]
            tensors[name] = StoredTensor(path, name, shape)
    return tensors


def stored_weights(engine: Path, zero_stage: int) -> dict[str, Any]:
    """Return the parameters in DeepSpeed's files, the trainable ones in fp32.

    Each has a shape. Call ``contiguous()`` to get the tensor, which ZeRO-3 gathers only then.
    """
    weights: dict[str, Any] = {}
    if zero_stage < 3:  # with the frozen parameters, which the function below misses at stage 1
        file = engine / "mp_rank_00_model_states.pt"
        weights |= torch.load(file, map_location="cpu", mmap=True, weights_only=False)["module"]
    if zero_stage:
        if not torch.cuda.is_available():
            os.environ.setdefault("DS_ACCELERATOR", "cpu")  # or DeepSpeed warns that it guesses
        from deepspeed.utils.zero_to_fp32 import get_fp32_state_dict_from_zero_checkpoint

        # DeepSpeed prints its progress.
        with redirect_stdout(io.StringIO()), redirect_stderr(io.StringIO()):
            weights |= get_fp32_state_dict_from_zero_checkpoint(
                str(engine.parent), tag=engine.name, lazy_mode=True
            )
    return weights
