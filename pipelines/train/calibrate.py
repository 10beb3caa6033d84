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
from dataclasses import replace
from itertools import chain, islice
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from nextscale.infra.config import build, load
from nextscale.infra.errors import ConfigError, PackError
from nextscale.infra.sequence.layout import layout
from nextscale.infra.sequence.segments import Segment, add_counts, count
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.names import TAG_MARK, Tables
from nextscale.packing.calibration import Calibration, fit_coefficients, write_calibration
from nextscale.packing.cost import cost_terms
from nextscale.packing.packs import Packs, open_packs, read_pack
from nextscale.pipelines.recipes.built_in import recipe_path
from nextscale.pipelines.recipes.kinds import check_kind
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.trainer.config import TrainConfig

if TYPE_CHECKING:  # PyTorch takes seconds to import.
    import torch

    from nextscale.packing.tensors import PackTensors

_MAX_INDEX_FILES = 256
_DESCRIBED_PACKS = 64
WARM_UP_ROUNDS = 2  # The first rounds over all pieces are not counted.
_PIECE_KINDS = ("whole", "fewer_targets", "prefix", "joined_prefix")
Piece = tuple[tuple[Segment, ...], ...]
"""The documents of one timed training step, derived from a pack."""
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
    """Time training steps on packs, write the fitted cost model, and return lines to print.

    Args:
        name: The name of packs in the workspace, or a folder of packs.
        place: The path or URL of the workspace.
        recipe: The recipe whose model and training settings are timed. None uses the defaults.
        overrides: Changes to the recipe, as ``key=value``.
        pieces: How many different sequences are timed, at least 8.
        repeats: How often each sequence is timed. The median counts.
        output: The JSON file to write. The default is calibration.json in the workspace.

    Raises:
        ConfigError: If an argument is invalid, which is checked first, or if `calibrate` fails.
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
    path = workspace.path(table) if workspace.exists(table.partition(TAG_MARK)[0]) else name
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
    """Return the training settings with which to time the packs at the path ``packs``.

    They come from a training recipe, or from the ``train`` section of a dataset's recipe. Without
    a recipe, the defaults are used. Raises ConfigError for an invalid recipe.
    """
    # `TrainConfig` requires an output, but nothing is written there.
    given: dict[str, Any] = {"packs": packs, "output": "calibration"}
    if recipe is None:
        return build(TrainConfig, {**given, "steps": 1})
    if check_kind(recipe, "dataset", "decoder_training") == "decoder_training":
        return replace(load(TrainConfig, recipe_path(recipe), overrides), **given)

    dataset = load_recipe(recipe, overrides)
    dataset.require_section("train")
    assert dataset.train is not None
    return build(TrainConfig, {**dataset.train, **given}, "train")


def calibrate(packs: Packs, config: TrainConfig, num_pieces: int, repeats: int) -> Calibration:
    """Time training steps on this machine, and fit seconds per token, attention pair and target.

    Args:
        packs: The packs from which the timed sequences are cut.
        config: The model and the training settings.
        num_pieces: How many different sequences are timed.
        repeats: How often each sequence is timed. The median counts.

    Raises:
        ConfigError: If the packs are damaged or too similar, or do not fit into memory.
    """
    import torch

    from nextscale.packing.tensors import sequence_tensors
    from nextscale.trainer.engine import (
        build_engine,
        for_device,
        prepare_model,
        process_group,
        set_learning_rate,
    )
    from nextscale.trainer.intact import find_text_ids
    from nextscale.trainer.memory import explain_out_of_memory, plan_memory
    from nextscale.trainer.prepare import create_decoder, open_codebook
    from nextscale.trainer.pretrained import with_initial_shape

    config = with_initial_shape(config)
    codebook = open_codebook(config, packs)
    vocabulary = packs.metadata.vocabulary
    try:
        sequences = [layout(piece, vocabulary) for piece in cut_pieces(packs, num_pieces)]
    except PackError as error:
        raise ConfigError(f"{packs.storage.root}: {error}") from None
    tensors = [sequence_tensors(sequence, config.scale_alpha) for sequence in sequences]

    with process_group(config.num_threads) as ranks:
        device = ranks.device
        num_threads = torch.get_num_threads()
        text_ids = find_text_ids(packs, ranks) if config.restrict_text_vocabulary else None
        model, weights = create_decoder(config, vocabulary, codebook, text_ids)
        longest = max(tensors, key=lambda pack: pack.num_tokens)
        with explain_out_of_memory(model, config, ranks, longest.num_tokens):
            prepare_model(model, weights, config, device)
            engine = build_engine(model, replace(config, micro_batches=1), device)

            # Use activation checkpointing in as many layers as the longest sequence needs.
            if config.recompute == "auto":
                plan = plan_memory(engine, longest.to(device), has_moments=False)
                model.num_recomputed = ranks.all_reduce_max(plan.num_recomputed)

            set_learning_rate(engine, 0.0)  # Every step then has the same weights.
            passes_s, update_s = _time_steps(engine, tensors, repeats, device)
        engine.destroy()

    counts = np.array([sequence.counts for sequence in sequences]).T
    # In training, all micro-batches of a step share one optimizer update.
    seconds = passes_s + update_s / config.micro_batches
    try:
        fitted = fit_coefficients(counts, seconds, model.cost_shape)
    except ValueError as error:
        raise ConfigError(f"{packs.storage.root}: {error}") from None

    is_cuda = device.type == "cuda"
    return Calibration(
        fitted=fitted,
        model=model.cost_shape,
        device=torch.cuda.get_device_name(device) if is_cuda else "cpu",
        dtype="bfloat16" if for_device(config, device).precision == "bf16" else "float32",
        num_threads=num_threads,
        num_ranks=ranks.size,
        micro_batches=config.micro_batches,
        recompute=model.num_recomputed > 0,
    )


def cut_pieces(packs: Packs, num_pieces: int) -> Iterator[Piece]:
    """Yield sequences for timing, with varied ratios of tokens, targets and attention pairs.

    The source packs are spread evenly from the most to the fewest pairs. Four kinds of pieces
    alternate: the whole pack, the pack with fewer targets, its first documents, and its first
    documents joined into one, which adds pairs but no tokens. No piece is larger than a whole pack.
    """
    # The first packs of a large table are a random sample.
    index_files = islice(packs.read_index(), _MAX_INDEX_FILES)
    pairs = pa.concat_tables(index_files)["num_pairs"].to_numpy()
    by_pairs = np.argsort(pairs, kind="stable")
    positions = np.linspace(len(pairs) - 1, 0, num_pieces).round().astype(int)

    for number, position in enumerate(positions):
        documents = tuple(read_pack(packs, int(by_pairs[position])).segments)
        cycle, kind_index = divmod(number, len(_PIECE_KINDS))
        kind = _PIECE_KINDS[kind_index]
        if kind == "fewer_targets":
            documents = _predict_first_document(documents)
        elif kind in ("prefix", "joined_prefix"):
            # The prefix has 1, 2, 4, ... documents, and starts over when the pack is too short.
            exponent = cycle % len(documents).bit_length()
            documents = documents[: 2**exponent]
        if kind == "joined_prefix":
            documents = _join_documents(documents, int(pairs.max()))
        yield documents


def _predict_first_document(documents: Piece) -> Piece:
    """Disable the loss in all documents but the first, which removes targets but no tokens."""
    piece = [documents[0]]
    for document in documents[1:]:
        piece.append(tuple(replace(segment, loss=False) for segment in document))
    return tuple(piece)


def _join_documents(documents: Piece, max_pairs: int) -> Piece:
    """Join the leading documents into one document with at most ``max_pairs`` attention pairs.

    The second half of the documents is dropped until the rest fits, or only one is left.
    """
    while len(documents) > 1:
        joined = tuple(chain.from_iterable(documents))
        if count(joined).num_pairs <= max_pairs:
            return (joined,)
        documents = documents[: len(documents) // 2]
    return documents


def _time_steps(
    engine: Any, tensors: Sequence["PackTensors"], repeats: int, device: "torch.device"
) -> tuple[Floats, float]:
    """Time ``repeats`` training steps on each piece (sequence) in ``tensors``, after a warm-up.

    Returns:
        The median seconds of each piece's forward and backward pass together, and the median
        seconds of an optimizer update.
    """
    import torch

    from nextscale.trainer.engine import finish_pass

    def now() -> float:
        if device.type == "cuda":
            torch.cuda.synchronize(device)
        return time.perf_counter()

    num_rounds = WARM_UP_ROUNDS + repeats
    passes_s = np.zeros((num_rounds, len(tensors)))
    updates_s = np.zeros((num_rounds, len(tensors)))

    # The first round keeps the order of `cut_pieces`, which yields the largest piece first. Later
    # rounds are shuffled with the same seed on all ranks.
    rng = np.random.default_rng(0)
    order = np.arange(len(tensors))
    for round_index in range(num_rounds):
        for number in order.tolist():
            torch.distributed.barrier()
            start = now()
            pack = tensors[number].to(device)
            engine.backward(engine(pack).loss / pack.num_tokens)
            backward_end = now()
            finish_pass(engine)
            updates_s[round_index, number] = now() - backward_end
            passes_s[round_index, number] = backward_end - start
        order = rng.permutation(len(tensors))
    median_passes_s = np.median(passes_s[WARM_UP_ROUNDS:], axis=0)
    median_update_s = float(np.median(updates_s[WARM_UP_ROUNDS:]))
    return median_passes_s, median_update_s


def describe_calibration(calibration: Calibration, packs: Packs) -> Iterator[str]:
    """Yield a printable table of the fitted costs, each with its fraction of the training time."""
    fitted = calibration.fitted
    costs = fitted.coefficients
    yield (
        f"{calibration.device}, {calibration.dtype}, {calibration.num_threads} threads, "
        f"ranks: {calibration.num_ranks}"
    )
    yield (
        f"{fitted.num_packs} pieces of packs; median error {fitted.residual:.1%}, "
        f"condition {fitted.condition:.0f}"
    )

    # The packs are in random order, so the first ones stand for all.
    num_packs = min(packs.num_packs, _DESCRIBED_PACKS)
    documents = chain.from_iterable(packs[number].segments for number in range(num_packs))
    totals = {**cost_terms(add_counts(map(count, documents))), "pack": np.array(num_packs)}
    seconds = costs.per_term | {"pack": costs.per_pack}
    total_s = sum(seconds[name] * totals[name] for name in seconds)
    yield f"\nper             seconds   fraction of the time of {num_packs:,} packs"
    for name, each_s in seconds.items():
        yield f"{name:<11} {each_s:>11.3g} {each_s * totals[name] / total_s:>8.1%}"
