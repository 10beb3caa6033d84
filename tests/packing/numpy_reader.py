"""A reader of packs in plain NumPy, written only from docs/reference/pack-format.md.

The reader shares no code with nextscale, so a comparison of the two tests the specification.
Change this file only to follow a change of the specification.
"""

import io
import json
import math
import re
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import safetensors.numpy
import xxhash

FORMAT_VERSION = 1
NO_ID = -1
ROTARY_EXTENT = 64  # The coordinates of a square grid lie between 0 and this value.
BICUBIC_COEFFICIENT = -0.75

Grid = tuple[int, int]  # A grid is a height and a width.
Codebook = dict[str, np.ndarray]


@dataclass(frozen=True)
class Image:
    """An image segment, with the fields that determine the inputs of its cells."""

    is_condition: bool
    grids: list[Grid]  # The grids are ordered from coarse to fine.
    input_codes: list[np.ndarray]  # Each scale has a uint64 array [height, width].

    @property
    def first_cell_scale(self) -> int:
        """Return the first scale that has cells. Scales count from 1."""
        return 1 if self.is_condition else 2


@dataclass(frozen=True)
class Sequence:
    """The training sequence of a pack. Each array has a row for each of the T positions."""

    token_ids: np.ndarray  # The int64 input id is -1 at cells.
    text_targets: np.ndarray  # The int64 id of a text or <boi> target is -1 if there is none.
    has_code_target: np.ndarray  # This boolean is true if the position predicts a code.
    code_targets: np.ndarray  # The uint64 target is a code, not an id. It is 0 if there is none.
    weights: np.ndarray  # The float64 loss weight is 0 if there is no target.
    key_start: np.ndarray  # This int64 position is the first attended key.
    key_end: np.ndarray  # This int64 position follows the last attended key.
    positions: np.ndarray  # The float64 rotary coordinates have the shape [T, 3].
    images: list[Image]  # The images are in position order.


# These functions read the files.


def read_packs(path: str | Path) -> Iterator[Sequence]:
    """Yield the sequences of a folder or a workspace table in pack order.

    The iteration raises ValueError for an unknown format version or a wrong checksum.
    """
    metadata = read_metadata(path)
    for folder in list_folders(path):
        for index_row in read_index(folder):
            members = read_members(folder, index_row)
            yield build_sequence(members, metadata)


def read_metadata(path: str | Path) -> dict:
    """Return the content of packs.json. A workspace table uses its last folder."""
    last_folder = list_folders(path)[-1]
    return read_json(last_folder / "packs.json")


def read_codebook(path: str | Path) -> Codebook:
    """Return the codebook's tensors by name. A workspace table uses its first folder."""
    first_folder = list_folders(path)[0]
    return safetensors.numpy.load_file(first_folder / "codebook.safetensors")


def read_json(file: Path) -> dict:
    """Return the content of a JSON file."""
    return json.loads(file.read_bytes())


def list_folders(path: str | Path) -> list[Path]:
    """Return the folders of packs in order, after checking their format versions."""
    path = Path(path)
    table_file = path / "_table.json"
    folders = []
    if table_file.exists():
        for part in read_json(table_file)["parts"]:
            index_file = path / part["file"]
            folders.append(index_file.parent)
    else:
        folders.append(path)

    for folder in folders:
        check_format_version(folder / "packs.json")
    return folders


def check_format_version(metadata_file: Path) -> None:
    """Raise ValueError if the packs have a format version that this reader does not know."""
    version = read_json(metadata_file).get("format_version", FORMAT_VERSION)
    if version != FORMAT_VERSION:
        raise ValueError(
            f"unknown format version {version!r} in {metadata_file}. "
            f"This reader supports only version {FORMAT_VERSION}, so use a newer reader."
        )


def list_index_files(folder: Path) -> list[Path]:
    """Return the single index of a small folder, or the index of each shard of a large folder."""
    if (folder / "index.parquet").exists():
        return [folder / "index.parquet"]

    shards = pq.read_table(folder / "shards.parquet")
    index_files = []
    for shard_name in shards["shard"].to_pylist():
        # A rewritten shard such as shard-000007-1.tar keeps the number 000007.
        shard_number = re.match(r"shard-(\d+)", shard_name).group(1)
        index_files.append(folder / "index" / f"{shard_number}.parquet")
    return index_files


def read_index(folder: Path) -> list[dict]:
    """Return the index rows of a folder in pack order."""
    index_rows = []
    for index_file in list_index_files(folder):
        index_rows.extend(pq.read_table(index_file).to_pylist())
    return sorted(index_rows, key=lambda index_row: index_row["pack"])


def read_members(folder: Path, index_row: dict) -> dict:
    """Return the four members of a pack, by their names without the pack's number."""
    shard_file = folder / index_row["shard"]
    with shard_file.open("rb") as shard:
        shard.seek(index_row["offset"])
        pack_bytes = shard.read(index_row["length"])

    checksum = "xxh3_128:" + xxhash.xxh3_128_hexdigest(pack_bytes)
    if checksum != index_row["checksum"]:
        raise ValueError(
            f"wrong checksum for pack {index_row['pack']} in {shard_file}. "
            "Copy or write the packs again."
        )

    members = {}
    with tarfile.open(fileobj=io.BytesIO(pack_bytes), mode="r:") as archive:
        for member in archive:
            _, name = member.name.split(".", maxsplit=1)
            content = archive.extractfile(member).read()
            if name == "layout.json":
                members[name] = json.loads(content)
            else:
                members[name] = np.load(io.BytesIO(content))
    return members


# These functions and classes build the sequence.


def build_sequence(members: dict, metadata: dict, alpha: float = 0.9) -> Sequence:
    """Return the sequence of a pack.

    `members` contains "text.npy", "input.npy" and "target.npy" as arrays or lists, and the parsed
    "layout.json". `alpha` is the exponent of the loss weights of codes.
    """
    text_ids = np.asarray(members["text.npy"], dtype=np.int64)
    input_codes = np.asarray(members["input.npy"], dtype=np.uint64)
    target_codes = np.asarray(members["target.npy"], dtype=np.uint64)

    builder = SequenceBuilder(metadata["text_vocab_size"], alpha)
    text_offset = 0
    code_offset = 0
    for document in members["layout.json"]["documents"]:
        builder.start_document()
        for segment in document["segments"]:
            length = segment["length"]
            if segment["kind"] == "text":
                for token_id in text_ids[text_offset : text_offset + length]:
                    builder.add_token(int(token_id), is_predicted=segment["loss"])
                text_offset += length
            else:
                code_range = slice(code_offset, code_offset + length)
                builder.add_image(segment, input_codes[code_range], target_codes[code_range])
                code_offset += length
    return builder.to_sequence()


@dataclass
class Position:
    """A position of a sequence under construction. `Sequence` documents the fields."""

    token_id: int
    key_start: int
    key_end: int
    coordinates: tuple[float, float, float]
    text_target: int = NO_ID
    has_code_target: bool = False
    code_target: int = 0
    weight: float = 0.0

    def set_text_target(self, token_id: int) -> None:
        """Set a text id or <boi> as the target."""
        self.text_target = token_id
        self.weight = 1.0

    def set_code_target(self, code: int, weight: float) -> None:
        """Set an image code as the target."""
        self.has_code_target = True
        self.code_target = int(code)
        self.weight = weight


class SequenceBuilder:
    """A list of positions that grows segment by segment."""

    def __init__(self, text_vocab_size: int, alpha: float) -> None:
        self.boi_id = text_vocab_size
        self.eoi_id = text_vocab_size + 1
        self.alpha = alpha
        self.positions: list[Position] = []
        self.images: list[Image] = []
        self.document_start = 0
        self.text_coordinate = 0  # This is t, which counts the positions that are not cells.

    def start_document(self) -> None:
        """Restart the attention interval and the rotary coordinates."""
        self.document_start = len(self.positions)
        self.text_coordinate = 0

    def add_token(self, token_id: int, is_predicted: bool) -> None:
        """Append a text id, <boi> or <eoi>."""
        is_first_in_document = len(self.positions) == self.document_start
        if is_predicted and not is_first_in_document:
            self.positions[-1].set_text_target(token_id)

        position = Position(
            token_id=token_id,
            key_start=self.document_start,
            key_end=len(self.positions) + 1,
            coordinates=(self.text_coordinate, self.text_coordinate, self.text_coordinate),
        )
        self.positions.append(position)
        self.text_coordinate += 1

    def add_image(self, segment: dict, input_codes: np.ndarray, target_codes: np.ndarray) -> None:
        """Append <boi>, the cells and <eoi> of an image segment."""
        grids = parse_schedule(segment["schedule"])
        image = Image(
            is_condition=segment["role"] == "condition",
            grids=grids,
            input_codes=split_into_scales(input_codes, grids),
        )
        self.images.append(image)

        is_predicted = segment["loss"] and not image.is_condition
        targets_by_scale = split_into_scales(target_codes, grids)
        weights_by_scale = compute_scale_weights(grids, self.alpha)

        self.add_token(self.boi_id, is_predicted)
        if is_predicted:
            boi = self.positions[-1]
            boi.set_code_target(targets_by_scale[0].item(), weights_by_scale[0])

        for scale in range(image.first_cell_scale, len(grids) + 1):
            cells = self.add_cells(scale, grids[scale - 1])
            if is_predicted:
                codes = targets_by_scale[scale - 1].ravel()
                for cell, code in zip(cells, codes, strict=True):
                    cell.set_code_target(code, weights_by_scale[scale - 1])

        self.add_token(self.eoi_id, is_predicted=False)

    def add_cells(self, scale: int, grid: Grid) -> list[Position]:
        """Append the cells of a scale row by row, and return them."""
        height, width = grid
        scale_end = len(self.positions) + height * width
        spacing = ROTARY_EXTENT / math.sqrt(height * width)
        cells = []
        for row in range(height):
            for column in range(width):
                cell = Position(
                    token_id=NO_ID,
                    key_start=self.document_start,
                    key_end=scale_end,
                    coordinates=(scale, spacing * (row + 0.5), spacing * (column + 0.5)),
                )
                cells.append(cell)
        self.positions.extend(cells)
        return cells

    def to_sequence(self) -> Sequence:
        """Return the positions as arrays."""

        def collect_field(name: str, dtype: type) -> np.ndarray:
            values = [getattr(position, name) for position in self.positions]
            return np.array(values, dtype=dtype)

        return Sequence(
            token_ids=collect_field("token_id", np.int64),
            text_targets=collect_field("text_target", np.int64),
            has_code_target=collect_field("has_code_target", np.bool_),
            code_targets=collect_field("code_target", np.uint64),
            weights=collect_field("weight", np.float64),
            key_start=collect_field("key_start", np.int64),
            key_end=collect_field("key_end", np.int64),
            # The reshape gives an empty pack the shape [0, 3].
            positions=collect_field("coordinates", np.float64).reshape(-1, 3),
            images=self.images,
        )


def parse_schedule(schedule: str) -> list[Grid]:
    """Return the grids of a schedule such as "1x1 2x2 3x4"."""
    grids = []
    for grid_text in schedule.split():
        height, width = grid_text.split("x")
        grids.append((int(height), int(width)))
    return grids


def split_into_scales(codes: np.ndarray, grids: list[Grid]) -> list[np.ndarray]:
    """Return an image's codes as an array [height, width] for each scale."""
    codes_by_scale = []
    start = 0
    for height, width in grids:
        end = start + height * width
        codes_by_scale.append(codes[start:end].reshape(height, width))
        start = end
    return codes_by_scale


def compute_scale_weights(grids: list[Grid], alpha: float) -> np.ndarray:
    """Return the loss weight of a code at each scale. The mean over all codes is 1."""
    areas = np.array([height * width for height, width in grids], dtype=np.float64)
    raw_weights = areas**-alpha
    mean_weight = np.average(raw_weights, weights=areas)
    return raw_weights / mean_weight


# These functions compute the inputs of the cells.


def cell_inputs(sequence: Sequence, codebook: Codebook) -> np.ndarray:
    """Return the vector that each cell reads, as float32 [cells, D] in position order."""
    if "weights_hash" in codebook:
        compute_input_grids = compute_calibration_inputs
    else:
        compute_input_grids = compute_table_inputs

    vector_size = get_vector_size(codebook)
    # The empty block defines the result's shape if the sequence has no cells.
    blocks = [np.empty((0, vector_size))]
    for image in sequence.images:
        for input_grid in compute_input_grids(image, codebook):
            blocks.append(input_grid.reshape(-1, vector_size))
    return np.concatenate(blocks).astype(np.float32)


def get_vector_size(codebook: Codebook) -> int:
    """Return D, which is the last dimension of `vectors` and of every `vectors.K`."""
    for name, tensor in codebook.items():
        if name == "vectors" or name.startswith("vectors."):
            return tensor.shape[-1]
    raise ValueError("no vectors found in the codebook. Check codebook.safetensors.")


def compute_table_inputs(image: Image, codebook: Codebook) -> list[np.ndarray]:
    """Return the inputs [height, width, D] of each scale that has cells, for a table."""
    input_grids = []
    for scale in range(image.first_cell_scale, len(image.grids) + 1):
        if image.is_condition:
            own_vectors = look_up_vectors(image.input_codes[scale - 1], codebook)
            input_grids.append(own_vectors)
        else:
            previous_vectors = look_up_vectors(image.input_codes[scale - 2], codebook)
            input_grids.append(resize_bicubic(previous_vectors, image.grids[scale - 1]))
    return input_grids


def compute_calibration_inputs(image: Image, codebook: Codebook) -> list[np.ndarray]:
    """Return the inputs [height, width, D] of each scale that has cells, for a calibration."""
    num_scales = len(image.grids)
    bit_vectors_by_scale = codebook[f"vectors.{num_scales}"]
    num_channels = len(codebook["mean"])
    patch_size = math.isqrt(get_vector_size(codebook) // num_channels)
    latent_sizes = [(height * patch_size, width * patch_size) for height, width in image.grids]
    full_size = latent_sizes[-1]

    # The entry partial_sums[s] is S(s) of the specification, and S(0) is zero.
    partial_sums = [np.zeros((*full_size, num_channels))]
    for codes, bit_vectors in zip(image.input_codes, bit_vectors_by_scale, strict=True):
        cells = sum_bit_vectors(codes, bit_vectors)
        latents = cells_to_latents(cells, patch_size)
        partial_sums.append(partial_sums[-1] + resize_bicubic(latents, full_size))

    input_grids = []
    for scale in range(image.first_cell_scale, num_scales + 1):
        last_summed_scale = scale if image.is_condition else scale - 1
        latents = reduce_least_squares(partial_sums[last_summed_scale], latent_sizes[scale - 1])
        input_grids.append(latents_to_cells(latents, patch_size))
    return input_grids


def look_up_vectors(codes: np.ndarray, codebook: Codebook) -> np.ndarray:
    """Return a table's vectors [height, width, D] for codes [height, width]."""
    if codebook["bitwise"].item():
        return sum_bit_vectors(codes, codebook["vectors"])
    return codebook["vectors"][codes]


def sum_bit_vectors(codes: np.ndarray, bit_vectors: np.ndarray) -> np.ndarray:
    """Return the vectors [height, width, D] of bitwise codes, given `bit_vectors` [bits, D]."""
    num_bits, vector_size = bit_vectors.shape
    vectors = np.zeros((*codes.shape, vector_size))
    for bit in range(num_bits):
        # Bit 0 is the most significant bit.
        mask = np.uint64(1 << (num_bits - 1 - bit))
        is_set = (codes & mask) != 0
        vectors[is_set] += bit_vectors[bit]
        vectors[~is_set] -= bit_vectors[bit]
    return vectors


def cells_to_latents(cells: np.ndarray, patch_size: int) -> np.ndarray:
    """Return the latents [h p, w p, C] of cells [h, w, C p p], where p is `patch_size`."""
    height, width, _ = cells.shape
    patches = cells.reshape(height, width, -1, patch_size, patch_size)
    # The axes (row, column, channel, y, x) become (row, y, column, x, channel).
    patches = patches.transpose(0, 3, 1, 4, 2)
    return patches.reshape(height * patch_size, width * patch_size, -1)


def latents_to_cells(latents: np.ndarray, patch_size: int) -> np.ndarray:
    """Return the cells [h, w, C p p] of latents [h p, w p, C], where p is `patch_size`."""
    height = latents.shape[0] // patch_size
    width = latents.shape[1] // patch_size
    patches = latents.reshape(height, patch_size, width, patch_size, -1)
    # The axes (row, y, column, x, channel) become (row, column, channel, y, x).
    patches = patches.transpose(0, 2, 4, 1, 3)
    return patches.reshape(height, width, -1)


def resize_bicubic(values: np.ndarray, size: Grid) -> np.ndarray:
    """Resize values [height, width, channels] to the given height and width."""
    row_matrix = build_resize_matrix(values.shape[0], size[0])
    column_matrix = build_resize_matrix(values.shape[1], size[1])
    return multiply_axes(values, row_matrix, column_matrix)


def reduce_least_squares(values: np.ndarray, size: Grid) -> np.ndarray:
    """Return the array of the given size whose bicubic enlargement is closest to `values`."""
    row_matrix = build_resize_matrix(size[0], values.shape[0])
    column_matrix = build_resize_matrix(size[1], values.shape[1])
    return multiply_axes(values, np.linalg.pinv(row_matrix), np.linalg.pinv(column_matrix))


def multiply_axes(
    values: np.ndarray, row_matrix: np.ndarray, column_matrix: np.ndarray
) -> np.ndarray:
    """Apply a matrix [new, old] to each spatial axis of values [height, width, channels]."""
    resized_rows = np.einsum("iy,yxc->ixc", row_matrix, values)
    return np.einsum("jx,ixc->ijc", column_matrix, resized_rows)


def build_resize_matrix(old_length: int, new_length: int) -> np.ndarray:
    """Return the matrix [new, old] that resizes an axis like PyTorch's bicubic interpolation."""
    matrix = np.zeros((new_length, old_length))
    for new_index in range(new_length):
        # With align_corners=False, the center of element i is at i + 0.5.
        center = (new_index + 0.5) * old_length / new_length - 0.5
        left_index = math.floor(center)
        for old_index in range(left_index - 1, left_index + 3):
            clamped_index = min(max(old_index, 0), old_length - 1)
            matrix[new_index, clamped_index] += evaluate_cubic_kernel(abs(center - old_index))
    return matrix


def evaluate_cubic_kernel(distance: float) -> float:
    """Return the weight of a sample at a distance from 0 to 2 (Keys, 1981, equation 4)."""
    a = BICUBIC_COEFFICIENT
    if distance <= 1:
        return (a + 2) * distance**3 - (a + 3) * distance**2 + 1
    return a * (distance**3 - 5 * distance**2 + 8 * distance - 4)
