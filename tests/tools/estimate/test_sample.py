"""Samples of sources: which files are read, and how well the weights scale them up."""

import io
import tarfile
from dataclasses import replace
from functools import cache
from pathlib import Path

import numpy as np
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.pipelines.sources.source import Source
from nextscale.tools.estimate import sample as estimate_sample
from nextscale.tools.estimate.estimate import value_range
from nextscale.tools.estimate.sample import (
    Sample,
    bootstrap_counts,
    sample_sources,
)


def write_tars(folder: Path, sizes: list[int]) -> Source:
    """Tars with the given numbers of images. Only every other tar contains captions."""
    folder.mkdir()
    for number, size in enumerate(sizes):
        with tarfile.open(folder / f"{number:05d}.tar", "w") as tar:
            for row in range(size):
                for suffix in ("jpg", "txt") if number % 2 else ("jpg",):
                    member = tarfile.TarInfo(f"{row:04d}.{suffix}")
                    member.size = 900
                    tar.addfile(member, io.BytesIO(b"a" * 900))
    return Source(name="tars", kind="webdataset", path=str(folder))


def num_captions(sample: Sample) -> tuple[float, float, float]:
    captions = np.array([text is not None for text in sample.tables["tars"]["caption"].to_pylist()])
    return value_range(sample.weights @ captions)


def test_ranges_contain_the_truth_although_rows_of_a_file_are_alike(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = [4 + number % 9 for number in range(120)]
    source = write_tars(tmp_path / "tars", sizes)
    load = cache(estimate_sample._load)  # Each tar is indexed only once.
    monkeypatch.setattr(estimate_sample, "_load", lambda s, files, w: load(s, tuple(files), w))
    truth = sum(sizes[1::2])  # Only every other tar has captions.
    # Draw 300 samples of 100 rows. Each gives (estimate, low, high) for the number of captions.
    ranges = [num_captions(sample_sources([source], 100, seed)) for seed in range(300)]
    # The mean of the estimates may differ by sampling noise, but must not be biased.
    assert np.mean([value for value, _, _ in ranges]) == pytest.approx(truth, rel=0.05)
    # `value_range` promises 9 correct ranges out of 10, which is 270 out of 300.
    assert sum(low <= truth <= high for _, low, high in ranges) >= 270


def test_a_large_source_is_not_indexed_as_a_whole(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = write_tars(tmp_path / "tars", [10] * 60)
    indexed_files: set[str] = set()
    load = estimate_sample.IndexInput.load

    def record_load(self: estimate_sample.IndexInput, storage: object, rows: object) -> object:
        indexed_files.update(rows["uri"].to_pylist())  # type: ignore[index]
        return load(self, storage, rows)  # type: ignore[arg-type]

    monkeypatch.setattr(estimate_sample.IndexInput, "load", record_load)
    # A sample of 100 rows indexes only the `MIN_GROUPS` files that the bootstrap needs.
    sample = sample_sources([source], 100, 0)
    assert len(indexed_files) == estimate_sample.MIN_GROUPS
    _, low, high = value_range(sample.weights.sum(axis=1))
    assert len(sample.ids) == 100
    assert low <= 600 <= high  # The source has 60 tars with 10 images each.


def test_sampling_every_row_leaves_no_error(tmp_path: Path) -> None:
    # The request for 1,000 rows exceeds the 30 tars with 5 images each.
    sample = sample_sources([write_tars(tmp_path / "tars", [5] * 30)], 1_000, 0)
    assert (len(sample.ids), sample.fraction) == (150, 1)
    # Half of the 150 images have captions, and the range has no width.
    assert num_captions(sample) == (75, 75, 75)


def test_sources_are_sampled_in_proportion_and_by_seed(tmp_path: Path) -> None:
    small = write_tars(tmp_path / "small", [5] * 18)
    large = replace(write_tars(tmp_path / "large", [5] * 54), name="large")
    first, same_seed, other_seed = (sample_sources([small, large], 120, seed) for seed in (0, 0, 1))
    # The large source has three times as many rows as the small one, whose name is "tars".
    assert len(first.tables["large"]) == pytest.approx(3 * len(first.tables["tars"]), abs=6)
    assert first.ids == same_seed.ids != other_seed.ids


def test_an_empty_source_is_rejected(tmp_path: Path) -> None:
    # This writes one tar without any images.
    source = write_tars(tmp_path / "tars", [0])
    with pytest.raises(ConfigError, match="contain no samples"):
        sample_sources([source], 10, 0)


def test_the_bootstrap_has_the_variance_of_a_mean() -> None:
    values = np.random.default_rng(1).normal(size=50)
    means = bootstrap_counts(50) @ values / 50
    # Row 0 is the sample itself, and the other rows are bootstrap replicates.
    assert means[0] == pytest.approx(values.mean())
    # The spread of the replicates is the standard error of the mean, up to their own noise.
    assert means[1:].std() == pytest.approx(values.std(ddof=1) / np.sqrt(50), rel=0.1)
    # Sampling half of the population halves the variance (finite population correction).
    corrected_means = bootstrap_counts(50, 0.5) @ values / 50
    assert corrected_means[1:].std() == pytest.approx(means[1:].std() * np.sqrt(0.5))


def test_samples_that_were_removed_on_request_are_left_out(tmp_path: Path) -> None:
    source = write_tars(tmp_path / "tars", [5] * 3)
    workspace = Storage(str(tmp_path / "workspace"))
    # A sample of 100 rows with the seed 0 contains all 15 rows.
    removed, *others = sample_sources([source], 100, 0, workspace).ids
    forgotten.add(workspace, [removed])
    rows = sample_sources([source], 100, 0, workspace).tables[source.name].to_pylist()
    assert sorted(row["sample_id"] for row in rows if not row["error"]) == sorted(others)
    assert removed not in str(rows)
