"""A phase checks its columns before it starts, and its fingerprint covers what rows depend on."""

import dataclasses
from dataclasses import dataclass
from typing import Any, ClassVar

import pyarrow as pa
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import Part, RowFilter, TableRecord
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.media_columns import is_transient
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.operator import Operator
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.phase_spec import InputPart, check_columns
from nextscale.pipelines.engine.pool import Pool


@dataclass(frozen=True)
class Input:
    columns: tuple[str, ...] = ("id", "bytes")
    is_remote: bool = False

    def part(self, number: int) -> InputPart:
        return InputPart("p/00000", (RECORD.parts[number].version,))

    def rows(self, storage: Storage, part: int) -> pa.Table:
        raise AssertionError("a check reads nothing")

    def load(self, storage: Storage, rows: pa.Table) -> pa.Table:
        raise AssertionError("a check reads nothing")


@dataclass(frozen=True)
class Decode(Operator):
    reads: ClassVar[tuple[str, ...]] = ("bytes",)
    writes: ClassVar[pa.Schema] = pa.schema([("image", pa.large_binary())])
    size: int = 1

    def __call__(self, batch: pa.Table) -> pa.Table:
        return batch


@dataclass(frozen=True)
class Measure(Decode):
    reads: ClassVar[tuple[str, ...]] = ("image",)
    writes: ClassVar[pa.Schema] = pa.schema([("score", pa.float32())])


RECORD = TableRecord("samples/p", "f", "s", "id", (Part("a", 3, version="1"),))


def phase(*operators: Operator, **pool: Any) -> Phase:
    schema = pa.schema([("id", pa.string()), ("score", pa.float32())])
    return Phase(
        "scores/p/x", "id", schema, Input(), 1, operators, Pool(**pool), (RECORD,), {"group": "x"}
    )


def test_an_operator_may_only_read_columns_that_earlier_operators_write() -> None:
    check_columns(phase(Decode(), Measure()))
    with pytest.raises(
        ConfigError, match=r"scores/p/x: operator .*:Measure reads `image`, which no earlier"
    ):
        check_columns(phase(Measure(), Decode()))


def test_a_missing_image_encoder_is_reported() -> None:
    head = Aesthetics(ImageFeatures("ViT-L-14", "openai"), "head.pth")
    assert head.encoder is not None
    other_encoder = dataclasses.replace(head.encoder, pretrained="laion400m_e32")

    def check(*operators: Operator) -> None:
        schema = pa.schema([("id", pa.string()), ("aesthetic", pa.float32())])
        columns = Input(("id", "bytes", "error"))
        base = phase(Decode(), *operators)
        check_columns(dataclasses.replace(base, schema=schema, input=columns))

    # The head works after its own encoder, but not alone or after an encoder with other weights.
    check(head.encoder, head)
    for operators in ((head,), (other_encoder, head)):
        with pytest.raises(ConfigError, match="Aesthetics reads `features:ViT-L-14/openai:"):
            check(*operators)


def test_files_pixels_and_features_are_never_stored() -> None:
    assert all(is_transient(name) for name in ("bytes", "image", "features:ViT-L-14/openai"))
    assert not any(is_transient(name) for name in ("features", "topic", "embedding", "image_uri"))


def test_a_column_that_no_operator_writes_is_reported() -> None:
    with pytest.raises(ConfigError, match="scores/p/x: no operator writes the column `score`"):
        check_columns(phase(Decode()))


def test_the_fingerprint_depends_on_the_gate_and_input_but_not_on_the_pool(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    base = phase(Decode(), Measure())
    other_pools = (
        phase(Decode(), Measure(), workers=7, batch_rows=3, num_cpus=0.5),
        phase(Decode(), Measure(), unit_rows=3),
    )
    assert {p.fingerprint for p in other_pools} == {base.fingerprint}

    # An operator's parameter changes the row spec.
    assert phase(Decode(2), Measure()).row_spec != base.row_spec

    # A gate or a new input version changes the fingerprint, but not the row spec.
    gated = dataclasses.replace(base, row_filter=RowFilter("score > 1"))
    assert gated.row_spec == base.row_spec
    assert gated.fingerprint != base.fingerprint
    newer_record = dataclasses.replace(RECORD, parts=(Part("a", 3, version="2"),))
    monkeypatch.setattr(f"{__name__}.RECORD", newer_record)
    changed = phase(Decode(), Measure())
    assert changed.row_spec == base.row_spec
    assert changed.fingerprint != base.fingerprint


def test_a_phase_reads_the_input_columns_that_no_operator_writes() -> None:
    """`Decode` turns "bytes" into "image", and `Measure` turns "image" into "score"."""
    assert phase(Decode(), Measure()).read_columns == {"bytes", "error"}
    assert phase(Measure()).read_columns == {"image", "error"}
    # Columns that no operator writes are those of the input.
    assert phase().read_columns == {"score", "error"}
