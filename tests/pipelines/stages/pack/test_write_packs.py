"""Tokens that are packed and read again: every repeat of every document, with its codes."""

import dataclasses
import math
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
import torch

from nextscale.infra.errors import ConfigError
from nextscale.infra.schema import TOKENS
from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.infra.sequence.segments import Image, Segment, Text, Vocabulary, count
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.decision_schemas import DECISIONS
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.packing import codebook
from nextscale.packing.cost import cost, flop_coefficients, qwen2_5
from nextscale.packing.order import order_keys
from nextscale.packing.packs import CODEBOOK, Document, open_packs, read_pack
from nextscale.packing.slices import Slicing
from nextscale.packing.strategies import Packing
from nextscale.pipelines.stages.pack.spec import PackComponent
from nextscale.pipelines.stages.pack.write_packs import PackTable, write_codebook
from nextscale.tokenize_offline import checkpoint
from nextscale.tokenize_offline.protocol import tokenizer_id
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale
from tests.packing.manifests import default_budget, make_plan, manifest
from tests.schedules import first_scales

NUM_SCALES = 4
Documents = dict[str, tuple[str, list[Segment]]]


def make_documents(noise: int = 0) -> Documents:
    """Return 70 captioned images; ``noise`` is added to all input codes."""
    rng = np.random.default_rng(0)
    documents = {}
    for number in range(70):
        schedule = int(rng.integers(len(ROWS)))
        inputs, targets = rng.integers(0, 64, (2, first_scales(schedule, NUM_SCALES).num_codes))
        text = Text(rng.integers(0, 100, int(rng.integers(1, 30))))
        image = Image(first_scales(schedule, NUM_SCALES), (inputs + noise) % 64, targets)
        documents[f"d{number:02d}"] = ("t2i", [text, image])
    return documents


def fail_document(storage: Storage, tokens: TableRecord, row: int) -> None:
    """Replace a row of the first part with a failed row."""
    rows = storage.read_table(tokens.path(0)).to_pylist()
    error = {"stage": "codes", "type": "corrupt", "message": "bad"}
    rows[row] |= {"segments": None, "num_tokens": None, "error": error}
    schema = pa.schema([field.remove_metadata() for field in TOKENS])
    storage.write_part(tokens.path(0), pa.Table.from_pylist(rows, schema), TOKENS, "doc_id")


@pytest.fixture
def storage(tmp_path: Path) -> Storage:
    return Storage(str(tmp_path))


@pytest.fixture
def tokens(storage: Storage, token_table: Callable[..., TableRecord]) -> TableRecord:
    """70 documents in two parts; document d07 failed."""
    tokens = token_table(storage, "photos-256", make_documents())
    fail_document(storage, tokens, 7)
    return tokens


def pack_table(
    tokens: TableRecord,
    noise_variants: tuple[TableRecord, ...] = (),
    decisions: tuple[TableRecord, ...] = (),
    repeats: int = 1,
    **packing: object,
) -> PackTable:
    component = PackComponent("photos-256", tokens, noise_variants, decisions, repeats)
    settings = Packing(**({"tokens_per_pack": 200} | packing))  # type: ignore[arg-type]
    coefficients = flop_coefficients(qwen2_5("7b", Vocabulary(num_codes=64)))
    slicing = Slicing(drop_captions=0.0)
    return PackTable("photos-256", (component,), settings, coefficients, slicing)


def read_all(storage: Storage, table: PackTable) -> list[Document]:
    packs = open_packs(storage.path(table.table))
    documents = [read_pack(packs, i).documents for i in range(packs.num_packs)]
    lengths = [sum(count(d.segments).num_tokens for d in pack) for pack in documents]
    assert len(documents) > 10
    assert max(lengths) <= packs.metadata.token_cap
    return [document for pack in documents for document in pack]


@pytest.mark.parametrize("num_variants", [1, 3])
def test_each_repeat_has_the_codes_of_its_noise_variant(
    storage: Storage,
    tokens: TableRecord,
    token_table: Callable[..., TableRecord],
    num_variants: int,
) -> None:
    # Variant n adds n to all input codes. Document d07 has failed in every variant.
    variants = []
    for number in range(1, num_variants):
        documents = make_documents(noise=number)
        variants.append(token_table(storage, f"photos-256-r{number}", documents))
        fail_document(storage, variants[-1], 7)

    # The decisions give the first 60 samples 0, 1 or 2 repeats, which `repeats=2` doubles.
    rows = [{"sample_id": f"d{i:02d}", "status": "kept", "repeats": i % 3} for i in range(60)]
    schema = pa.schema([field.remove_metadata() for field in DECISIONS])
    file = "v/part-00000.parquet"
    table = pa.Table.from_pylist(rows, schema)
    storage.write_part(f"decisions/photos/{file}", table, DECISIONS, "sample_id")
    decisions = TableRecord("decisions/photos", "d", "d", "sample_id", (Part(file, len(rows)),))

    packs = pack_table(tokens, tuple(variants), (decisions,), repeats=2)
    packs.materialize(storage)
    documents = read_all(storage, packs)
    expected = make_documents()
    for document in documents:
        text, image = document.segments
        expected_text, expected_image = expected[document.doc_id][1]
        # The repeats use the variants in turn, and the tokenizer has 64 codes.
        noise = document.repeat % num_variants
        assert np.array_equal(text.ids, expected_text.ids)
        assert np.array_equal(image.target_codes, expected_image.target_codes)
        assert np.array_equal(image.input_codes, (expected_image.input_codes + noise) % 64)

    # The last ten samples have no decision, as after their files were deleted.
    num_repeats = {f"d{i:02d}": 2 * (i % 3) for i in range(60) if i != 7}
    assert sorted((d.doc_id, d.repeat) for d in documents) == [
        (doc_id, repeat) for doc_id, repeats in num_repeats.items() for repeat in range(repeats)
    ]


def test_packs_are_written_again_only_if_settings_or_tokens_change(
    storage: Storage, tokens: TableRecord
) -> None:
    first = pack_table(tokens).materialize(storage)
    files = storage.find("packs")
    assert pack_table(tokens).materialize(storage) == first
    assert storage.find("packs") == files

    # Another seed gives other packs.
    assert pack_table(tokens, seed=1).materialize(storage).fingerprint != first.fingerprint

    # The packs record the version of their tokens, and another version changes the fingerprint.
    [component] = first.metadata["components"]
    assert component["versions"] == [tokens.version]
    part = dataclasses.replace(tokens.parts[0], version="other")
    changed_tokens = dataclasses.replace(tokens, parts=(part, *tokens.parts[1:]))
    assert pack_table(changed_tokens).fingerprint != first.fingerprint


def test_the_stored_plan_equals_a_plan_that_is_computed_in_memory(
    storage: Storage, tokens: TableRecord, monkeypatch: pytest.MonkeyPatch
) -> None:
    # These small sizes split the plan and the manifest into several files.
    monkeypatch.setattr("nextscale.pipelines.stages.pack.plan.PLAN_PART_ROWS", 20)
    monkeypatch.setattr("nextscale.pipelines.stages.pack.manifest.FILE_ROWS", 30)
    packs = pack_table(tokens, repeats=2, window=16, token_slack=1.1)
    metadata = packs.materialize(storage).metadata
    assert len(metadata["plan"]) > 2
    rows = pa.concat_tables([storage.read_table(path) for path in metadata["plan"]])

    # The reference has two repeats of each document, except for the failed d07.
    segments = {doc_id: s for doc_id, (_, s) in make_documents().items() if doc_id != "d07"}
    doc_ids = np.repeat(sorted(segments), 2)
    repeats = np.tile([0, 1], len(segments))
    order = np.argsort(order_keys(doc_ids, repeats, 0, packs.packing.seed))
    doc_ids = doc_ids[order]
    repeats = repeats[order]

    # The first column of `counts` is the number of tokens.
    counts = np.array([count(segments[doc_id]) for doc_id in doc_ids])
    costs = cost(counts.T, packs.coefficients)
    budget = default_budget(counts[:, 0], costs, packs.packing)
    assert math.isclose(metadata["budget"], budget, rel_tol=1e-12)
    documents = manifest(counts[:, 0], costs, doc_id=doc_ids, repeat=repeats)
    plan = make_plan(documents, packs.packing, metadata["budget"])
    for name in ("row", "doc_id", "repeat", "pack", "position", "reason"):
        assert rows[name].to_pylist() == plan[name].to_pylist()


def test_the_codebook_is_stored_if_the_tokenizer_matches(
    storage: Storage, tokens: TableRecord
) -> None:
    # These tokens are from an unknown tokenizer, so the packs get no codebook.
    unknown_packs = pack_table(tokens)
    unknown_packs.materialize(storage)
    assert not storage.exists(f"{unknown_packs.folder}/{CODEBOOK}")

    # Tokens of the bundled tokenizer get its codebook.
    identity = tokenizer_id(Nextscale())
    num_codes = checkpoint.read_settings().num_codes
    metadata = tokens.metadata | {"tokenizer_id": identity, "num_codes": num_codes}
    bundled_packs = pack_table(dataclasses.replace(tokens, metadata=metadata, fingerprint="e" * 32))
    bundled_packs.materialize(storage)
    path = codebook.find_codebook(open_packs(storage.path(bundled_packs.table)))
    assert path == storage.path(f"{bundled_packs.folder}/{CODEBOOK}")
    assert len(codebook.read(path, num_codes, identity).vectors) == num_codes

    # Missing weights stop the run before it writes anything.
    packs_without_weights = dataclasses.replace(
        bundled_packs, name="other", tokenizer=Nextscale("nowhere.safetensors")
    )
    with pytest.raises(ConfigError, match=r"nowhere\.safetensors does not exist"):
        packs_without_weights.materialize(storage)
    assert not storage.exists(packs_without_weights.table)


def test_the_codebook_contains_the_vectors_and_the_search_keys(tmp_path: Path) -> None:
    write_codebook(str(tmp_path / CODEBOOK), Nextscale())
    num_codes = checkpoint.read_settings().num_codes
    stored_codebook = codebook.read(tmp_path / CODEBOOK, num_codes, tokenizer_id(Nextscale()))
    quantizer = checkpoint.load().quantizer
    # Each row has the semantic and the pixel vector of a code, followed by its search key.
    vectors, keys = stored_codebook.embeddings.tensor_split([sum(quantizer.dims)], dim=1)
    assert torch.equal(vectors, torch.cat([quantizer.semantic, quantizer.pixel], dim=1))
    assert torch.equal(vectors, stored_codebook.vectors)
    assert torch.equal(keys, quantizer.search_keys().T)


def test_impossible_packs_are_reported_before_any_work(
    storage: Storage, tokens: TableRecord, token_table: Callable[..., TableRecord]
) -> None:
    variant = token_table(storage, "photos-256-r1", make_documents())
    empty = dataclasses.replace(tokens, parts=())
    for packs, message in (
        (pack_table(empty), "tokens/photos-256 has no documents to pack"),
        # A second variant is useless if no document is repeated.
        (pack_table(tokens, (variant,)), "noise_variants is 2, but .* more than 1 times"),
        (
            pack_table(tokens, (variant,), repeats=2),
            "have different documents or failures in part 0",
        ),
    ):
        with pytest.raises(ConfigError, match=message):
            packs.materialize(storage)
    assert records.load_record(storage, "packs/photos-256") is None
    with pytest.raises(ConfigError, match=r"no document that fits into a pack: raise packing\."):
        pack_table(tokens, tokens_per_pack=5).materialize(storage)
