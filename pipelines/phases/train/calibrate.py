"""``nextscale packs calibrate PACKS``: measure the seconds per token, attended pair and target.

    nextscale packs calibrate demo-256 --workspace workspace/demo --recipe demo

The recipe's model takes training steps on pieces of real packs. The pieces differ in the ratio of
tokens, pairs and targets, so that their costs can be separated even if all packs are similar. The
result is a file for ``pack.cost_model``. Under torchrun, all ranks measure the same piece at the
same time, so that the fixed cost of a step includes their communication.
"""

import os
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.config import build, load
from nextscale.infra.errors import ConfigError, PackError
from nextscale.infra.sequence.layout import layout
from nextscale.infra.sequence.segments import Segment, count
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import Tables
from nextscale.packing.calibration import Calibration, fit_coefficients, write_calibration
from nextscale.packing.packs import Packs, open_packs, read_pack
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.kinds import check_kind
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.trainer.config import TrainConfig

if TYPE_CHECKING:  # torch takes seconds to import
    import torch

    from nextscale.trainer.batch import PackTensors

_MAX_INDEX_FILES = 256
WARM_UP = 2  # rounds over all pieces that are not counted
Piece = tuple[tuple[Segment, ...], ...]  # documents
Floats = NDArray[np.float64]


def calibrate_packs(
    name: str,
    place: str,
    recipe: str | None = None,
    overrides: Sequence[str] = (),
    pieces: int = 32,
    repeats: int = 5,
    output: str | None = None,
) -> list[str]:
    """Measure the packs ``name`` of the workspace ``place``, write the costs, and describe them.

    ``name`` may also be a folder of packs. See `read_config` for ``recipe`` and ``overrides``.
    Raises ConfigError before any work.
    """
    if overrides and not recipe:
        raise ConfigError(f"{overrides[0]} changes a recipe: add --recipe")
    if pieces < 8 or repeats < 1:
        raise ConfigError(f"--pieces is {pieces} and --repeats is {repeats}: use at least 8 and 1")
    workspace = Storage(place)
    output = output or workspace.path("calibration.json")
    folder, file = os.path.split(output)
    if not file.endswith(".json"):
        raise ConfigError(f"output is {output}: use a name that ends in .json")
    table = Tables.PACKS.of(Tables.PACKS.name_in(name))
    path = workspace.path(table) if workspace.exists(table) else name
    try:
        packs = open_packs(path)
    except PackError as error:
        raise ConfigError(
            f"{error}: use a recipe, the name of packs in {place}, or a folder of packs"
        ) from None
    config = read_config(path, recipe, overrides)
    Storage(folder or ".").check(writable=True)
    calibration = calibrate(packs, config, pieces, repeats)
    write_calibration(output, calibration)
    return [
        *describe_calibration(calibration, packs),
        "",
        f"{output}: set pack.cost_model to this path",
    ]


def read_config(packs: str, recipe: str | None, overrides: Sequence[str] = ()) -> TrainConfig:
    """Return the settings of a trainer's recipe, or of the ``train`` section of a dataset's recipe.

    Without a recipe, these are the defaults. Raises ConfigError.
    """
    given: dict[str, Any] = {"packs": packs, "output": "calibration"}  # nothing is written there
    if recipe is None:
        return build(TrainConfig, {**given, "steps": 1})
    if check_kind(recipe, "dataset", "decoder_training") == "decoder_training":
        return replace(load(TrainConfig, recipe_path(recipe), overrides), **given)
    section = load_recipe(recipe, overrides).train
    if section is None:
        raise ConfigError(f"recipe {recipe} does not have a `train` section: add it")
    return build(TrainConfig, {**section, **given}, "train")


def calibrate(packs: Packs, config: TrainConfig, num_pieces: int, repeats: int) -> Calibration:
    """Measure training steps on this machine and fit their costs.

    Raises ConfigError if the packs are damaged or too similar, or do not fit into memory.
    """
    import torch

    from nextscale.trainer.batch import pack_tensors
    from nextscale.trainer.engine import (
        build_engine,
        for_device,
        prepare_model,
        process_group,
        set_learning_rate,
    )
    from nextscale.trainer.intact import find_text_ids
    from nextscale.trainer.memory import layers_to_recompute
    from nextscale.trainer.model import Decoder
    from nextscale.trainer.pretrained import with_initial_shape

    config, vocabulary = with_initial_shape(config), packs.metadata.vocabulary
    try:
        sequences = [layout(piece, vocabulary) for piece in cut_pieces(packs, num_pieces)]
    except PackError as error:
        raise ConfigError(f"{packs.storage.root}: {error}") from None
    tensors = [pack_tensors(sequence, config.model, config.scale_alpha) for sequence in sequences]
    if config.num_threads:
        torch.set_num_threads(config.num_threads)
    with process_group() as ranks:
        device = ranks.device
        text_ids = find_text_ids(packs, ranks) if config.restrict_text_vocabulary else None
        with torch.device("meta"):
            model = Decoder(config.model, vocabulary, config.code_dim, text_ids)
        prepare_model(model, {}, config, device)
        engine = build_engine(model, replace(config, micro_batches=1), device)
        if config.recompute == "auto":
            longest = max(tensors, key=lambda pack: pack.num_tokens)
            with _report_lack_of_memory(longest):
                needed = layers_to_recompute(engine, longest.to(device), has_moments=False)
            model.num_recomputed = ranks.all_reduce_max(needed)
        set_learning_rate(engine, 0.0)  # the same weights in every step
        passes_s, update_s = _measure(engine, tensors, repeats, device)
        engine.destroy()
    tokens, loss, pairs = np.array([sequence.counts for sequence in sequences]).T
    try:
        fitted = fit_coefficients(tokens, loss, pairs, passes_s + update_s / config.micro_batches)
    except ValueError as error:
        raise ConfigError(f"{packs.storage.root}: {error}") from None
    is_cuda = device.type == "cuda"
    return Calibration(
        fitted=fitted,
        model=config.model.shape(model.rows),
        device=torch.cuda.get_device_name(device) if is_cuda else "cpu",
        dtype="bfloat16" if for_device(config, device).precision == "bf16" else "float32",
        num_threads=torch.get_num_threads(),
        num_ranks=ranks.size,
        micro_batches=config.micro_batches,
        recompute=model.num_recomputed > 0,
    )


def cut_pieces(packs: Packs, num_pieces: int) -> Iterator[Piece]:
    """Yield pieces of packs with few to many pairs. None is larger than a whole pack."""
    # The first packs of a large table are a random sample.
    pairs = pa.concat_tables(islice(packs.read_index(), _MAX_INDEX_FILES))["num_pairs"].to_numpy()
    by_pairs = np.argsort(pairs, kind="stable")
    ranks = np.linspace(len(pairs) - 1, 0, num_pieces).round().astype(int)
    for number, rank in enumerate(ranks):
        documents = tuple(read_pack(packs, int(by_pairs[rank])).segments)
        # In turn: the whole pack, the pack with fewer targets, its first documents, and these
        # joined into one document, which has the same number of tokens but more pairs.
        kind = number % 4
        if kind == 1:
            documents = _predict_first_document(documents)
        elif kind > 1:
            documents = documents[: 1 << (number // 4 % len(documents).bit_length())]
        if kind == 3:
            documents = _join(documents, int(pairs.max()))
        yield documents


def _predict_first_document(documents: Piece) -> Piece:
    first, *others = documents
    return first, *(tuple(replace(segment, loss=False) for segment in rest) for rest in others)


def _join(documents: Piece, max_pairs: int) -> Piece:
    """Join documents into one. Leave out the last ones if it would have too many pairs."""
    while len(documents) > 1:
        joined = tuple(chain.from_iterable(documents))
        if count(joined).num_pairs <= max_pairs:
            return (joined,)
        documents = documents[: len(documents) // 2]
    return documents


def _measure(
    engine: Any, tensors: Sequence["PackTensors"], repeats: int, device: "torch.device"
) -> tuple[Floats, float]:
    """Return the median seconds of both passes for each piece, and of the optimizer's step."""
    import torch

    from nextscale.trainer.engine import finish_pass

    def now() -> float:
        if device.type == "cuda":
            torch.cuda.synchronize(device)
        return time.perf_counter()

    passes, updates = np.zeros((2, WARM_UP + repeats, len(tensors)))
    # The order changes in every round, equally on all ranks. The first piece is the largest.
    rng = np.random.default_rng(0)
    order = np.arange(len(tensors))
    for turn in range(WARM_UP + repeats):
        for number in order.tolist():
            torch.distributed.barrier()
            start = now()
            pack = tensors[number].to(device)
            with _report_lack_of_memory(pack):
                engine.backward(engine(pack).loss / pack.num_tokens)
                middle = now()
                finish_pass(engine)
            passes[turn, number], updates[turn, number] = middle - start, now() - middle
        order = rng.permutation(len(tensors))
    return np.median(passes[WARM_UP:], axis=0), float(np.median(updates[WARM_UP:]))


@contextmanager
def _report_lack_of_memory(pack: "PackTensors") -> Iterator[None]:
    import torch

    try:
        yield
    except torch.OutOfMemoryError:
        raise ConfigError(
            f"a pack of {pack.num_tokens:,} tokens does not fit into the memory of the device: "
            "raise train.zero_stage, set train.recompute, or use a smaller model"
        ) from None


def describe_calibration(calibration: Calibration, packs: Packs) -> Iterator[str]:
    """Yield lines of text: the coefficients, and their shares of the time of all packs."""
    fitted, costs = calibration.fitted, calibration.fitted.coefficients
    yield (
        f"{calibration.device}, {calibration.dtype}, {calibration.num_threads} threads, "
        f"ranks: {calibration.num_ranks}"
    )
    yield (
        f"{fitted.num_packs} pieces of packs; median error {fitted.residual:.1%}, "
        f"condition {fitted.condition:.0f}"
    )
    tokens, pairs, loss = map(packs.total, ("num_tokens", "num_pairs", "num_loss"))
    rows = (
        ("token", costs.per_token, tokens),
        ("pair", costs.per_pair, pairs),
        ("target", costs.per_loss, loss),
        ("pack", costs.per_pack, packs.num_packs),
    )
    total_s = sum(seconds * number for _, seconds, number in rows)
    yield f"\nper          seconds   share of the time of {packs.num_packs:,} packs"
    for name, seconds, number in rows:
        yield f"{name:<8} {seconds:>11.3g} {seconds * number / total_s:>8.1%}"
