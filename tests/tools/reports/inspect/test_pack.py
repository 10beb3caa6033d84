"""The page of one pack: its content, missing tokenizers, and error messages."""

import io
import re
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.layout import Image, Text, count
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import records
from nextscale.infra.tables.records import Part, TableRecord
from nextscale.packing.cost import Coefficients, cost
from nextscale.packing.members import Document
from nextscale.packing.packs import PackMetadata
from nextscale.packing.shards import PACK_INDEX, shard_name, write_shard
from nextscale.tokenize_offline import text
from nextscale.tokenize_offline.protocol import tokenizer_id
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale
from nextscale.tools.reports.inspect.pack import inspect_pack
from tests.schedules import first_scales

EVIL = "</div><script>alert(1)</script>"
OF = Coefficients(2.0, 0.25, 8.0, unit="s", per_cell=0.5, per_code_target=1.0)
FOLDER = "packs/photos-256/v-1"


def image(schedule: int, role: str = "target", num_scales: int = 12) -> Image:
    rng = np.random.default_rng(schedule)
    inputs, targets = rng.integers(0, 4096, (2, first_scales(schedule, num_scales).num_codes))
    return Image(first_scales(schedule, num_scales), inputs, targets, role)


def words(value: str, loss: bool = True) -> Text:
    return Text(np.array(text.load().encode(value)), loss)


@pytest.fixture(scope="module")
def documents() -> list[list[Document]]:
    pair = (words("A cup of coffee on a saucer."), image(4))
    turned = (image(30, "condition"), words("What is it?", False), words(f"A cat. {EVIL}"))
    long = (words("word " * 3000),)
    return [
        [
            Document("a" * 32, 0, "t2i", "photos", pair),
            Document("b" * 32, 3, "i2t", EVIL, turned),
        ],
        [Document("c" * 32, 0, "text", "web", long)],
    ]


@pytest.fixture
def packs(tmp_path: Path, documents: list[list[Document]]) -> Storage:
    """``packs/photos-256`` of the bundled tokenizer and vocabulary."""
    return write_packs(tmp_path, documents)


def write_packs(tmp_path: Path, documents: list[list[Document]], **other: Any) -> Storage:
    storage = Storage(str(tmp_path / "workspace"))
    buffer = io.BytesIO()
    index = write_shard(buffer, shard_name(0), list(enumerate(documents)), OF, 4096)
    storage.write(f"{FOLDER}/{shard_name(0)}", buffer.getvalue())
    storage.write_part(f"{FOLDER}/index.parquet", index, PACK_INDEX, "pack")
    metadata_of: dict[str, Any] = {
        "tokenizer_id": tokenizer_id(Nextscale()),
        "vocabulary_id": text.identity(),
        "num_codes": 4096,
        "text_vocab_size": 152_064,
        "level": 256,
    }
    metadata = PackMetadata(
        **(metadata_of | other), strategy="fixed_compute", token_cap=9_000, seed=0, cost_unit="s"
    )
    storage.write(f"{FOLDER}/packs.json", metadata.to_json())
    part = Part("v-1/index.parquet", len(documents))
    record = TableRecord("packs/photos-256", "f", "f", "pack", (part,), vars(metadata))
    records.finish(storage, record, {"coefficients": OF}, (), 0.0)
    return storage


def page_of(storage: Storage, number: int = 0, **more: Any) -> tuple[str, list[str]]:
    lines = inspect_pack("photos-256", number, storage.root, **more)
    page = storage.read(f"inspect-photos-256-{number}.html").decode()
    return page, lines


def test_the_page_shows_the_content_of_the_pack(
    packs: Storage, documents: list[list[Document]]
) -> None:
    page, lines = page_of(packs)
    assert lines == [f"page      {packs.path('inspect-photos-256-0.html')}"]
    # Both images are decoded from their inputs and their targets. The PNG is the attention mask.
    assert len(re.findall(r'<img src="data:image/jpeg;base64,', page)) == 4
    assert len(re.findall(r'<image href="data:image/png;base64,', page)) == 1
    assert "A cup of coffee on a saucer." in page

    # Each document is listed with its id, attention pairs and share of the pack's cost.
    counts = [count(document.segments) for document in documents[0]]
    # `OF` has the cost coefficients with which the packs were written.
    total_cost = sum(float(cost(document_counts, OF)) for document_counts in counts)
    for document, document_counts in zip(documents[0], counts, strict=True):
        assert page.count(document.doc_id) >= 2
        assert f"{document_counts.num_pairs:,}" in page
        assert f"{float(cost(document_counts, OF)) / total_cost:.1%}" in page

    # The page also has the pack's checksum and its number of tokens.
    checksum = packs.read_table(f"{FOLDER}/index.parquet")["checksum"][0].as_py()
    assert checksum in page
    assert f"{sum(c.num_tokens for c in counts):,}" in page

    # Segment 1 of the pack's first document is its image.
    flipped_fraction = np.mean(
        documents[0][0].segments[1].input_codes != documents[0][0].segments[1].target_codes
    )
    assert f"{flipped_fraction:.1%} of the input codes differ" in page


def test_data_cannot_inject_html(packs: Storage) -> None:
    # A text and a source name in this pack contain a <script> tag (`EVIL`).
    page, _ = page_of(packs)
    assert "<script" not in page
    assert "&lt;script&gt;" in page

    # The page loads nothing external, and has a content security policy with escaped quotes.
    assert "http://" not in page
    assert "https://" not in page
    assert "default-src &#39;none&#39;" in page


def test_long_texts_are_shortened(packs: Storage) -> None:
    # Pack 1 contains only a text of 3,000 words.
    page, lines = page_of(packs, 1)
    # The command prints the page's path, and no notes.
    assert len(lines) == 1
    assert "<img" not in page
    assert "the first 4,000 characters" in page


def test_a_pack_of_an_unknown_tokenizer_and_vocabulary_is_shown_with_notes(
    tmp_path: Path, documents: list[list[Document]]
) -> None:
    storage = write_packs(tmp_path, documents, tokenizer_id="t" * 32, vocabulary_id="v" * 32)
    # Without the log of the run, the cost model is unknown too.
    for name in storage.names("runs"):
        storage.remove(f"runs/{name}")
    page, lines = page_of(storage)
    assert [line.split(":")[0] for line in lines[:-1]] == ["note"] * 3
    assert f"tokenizer {'t' * 32} was not found" in lines[0]
    assert f"vocabulary {'v' * 32} was not found" in lines[1]
    assert "the cost model is unknown" in lines[2]
    assert "<img" not in page

    # The first text is shown as its ids, because it cannot be decoded.
    ids = documents[0][0].segments[0].ids.tolist()
    assert " ".join(map(str, ids)) in page

    # Passing a tokenizer or vocabulary that does not match is an error.
    # An empty path selects the bundled file.
    with pytest.raises(ConfigError, match=r"--tokenizer .* is .*, but the packs need tttt"):
        page_of(storage, tokenizer="")
    with pytest.raises(ConfigError, match=r"--vocabulary .* is .*, but the packs need vvvv"):
        page_of(storage, vocabulary="")
    with pytest.raises(ConfigError, match="nowhere"):
        page_of(storage, tokenizer="/nowhere.safetensors")


@pytest.mark.parametrize("number", [-1, 2, 1000])
def test_an_unknown_pack_number_is_reported_with_the_valid_range(
    packs: Storage, number: int
) -> None:
    """The fixture `packs` writes two packs."""
    with pytest.raises(ConfigError, match=f"has no pack {number}: use 0 to 1"):
        page_of(packs, number)


def test_missing_packs_invalid_outputs_and_damaged_shards_are_reported(
    packs: Storage, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match="packs/other does not exist"):
        inspect_pack("other", 0, packs.root)
    with pytest.raises(ConfigError, match="is a folder"):
        page_of(packs, output=str(tmp_path))

    # One bit of the first pack is flipped.
    data = bytearray(packs.read(f"{FOLDER}/shard-000000.tar"))
    data[700] ^= 1
    packs.write(f"{FOLDER}/shard-000000.tar", bytes(data))
    with pytest.raises(
        ConfigError, match=r"pack 0: the checksum differs.*nextscale packs verify"
    ) as error:
        page_of(packs)
    assert "\n" not in str(error.value)
