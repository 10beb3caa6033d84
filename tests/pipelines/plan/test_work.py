"""The plan counts the requests and the images that the run then sends and encodes."""

import re
from pathlib import Path

import pytest

from nextscale.examples.own_tokenizer import MosaicNetwork
from tests.answers import CountingServer
from tests.pipelines.projects import command, save_image, save_recipe, select

MOSAIC = {"tokenizer": "nextscale.examples.own_tokenizer:Mosaic", "tokenize": {}, "pack": {}}
NIGHTLY = ("pack", "pool.yaml", "pack.outdated=remove", "--yes")

pytestmark = pytest.mark.usefixtures("without_summaries")


@pytest.fixture(scope="module")
def server():
    with CountingServer().serving() as counting_server:
        yield counting_server


@pytest.fixture(autouse=True)
def encoded(tmp_path, monkeypatch):
    """Write 3 images without a caption and 5 with one, and list the sizes of encoded batches."""
    monkeypatch.chdir(tmp_path)
    for number in range(8):
        save_image(f"pool/{number}.png", number, caption="Soft colours" if number >= 3 else None)
    sizes = []
    encode = MosaicNetwork.encode

    def count_and_encode(network, pixels):
        sizes.append(len(pixels))
        return encode(network, pixels)

    monkeypatch.setattr(MosaicNetwork, "encode", count_and_encode)
    return sizes


def announce(noun):
    return [int(count) for count in re.findall(rf"(\d+) {noun}", command("status", "pool.yaml"))]


def count_checked():
    runs = "SELECT started, rows_computed FROM runs WHERE \"table\" = 'captions/pool'"
    return select(runs)[-1][1]


def read_captions(workspace):
    return select("SELECT * EXCLUDE (latency_s, variants) FROM captions", workspace)


def test_a_new_prompt_only_asks_and_checks_for_the_generated_captions(server, encoded):
    def write_recipe(prompt):
        save_recipe("pool", captions=server.captions(prompt=prompt, keep_given=True), **MOSAIC)
        server.paid.clear()
        encoded.clear()

    write_recipe("Describe it.")
    command(*NIGHTLY)
    write_recipe("Name it.")
    save_image("pool/new.png", 8, caption="Soft colours")
    assert announce("requests") == [3]
    assert "tokens/pool-64 would" not in command("status", "pool.yaml")
    command(*NIGHTLY)
    assert (len(server.paid), count_checked(), sum(encoded)) == (3, 3 + 1, 1)

    write_recipe("Describe it.")
    Path("pool/new.png").unlink()
    assert announce("requests") == []


def test_a_new_prompt_of_one_style_leaves_the_other_style_and_gives_a_fresh_table(server):
    def write_recipe(prompt):
        styles = [{"name": "long", "prompt": "Describe it."}, {"name": "short", "prompt": prompt}]
        save_recipe("pool", captions=server.captions(styles=styles))

    write_recipe("Name it.")
    command("curate", "pool.yaml")
    [num_short] = select("SELECT count(*) FROM captions WHERE style = 'short'")
    write_recipe("Name its colours.")
    assert announce("requests") == [num_short]
    command("curate", "pool.yaml")
    assert 0 < count_checked() == num_short < 8
    command("curate", "pool.yaml", "workspace=fresh")
    assert read_captions("workspace") == read_captions("fresh")


@pytest.mark.nightly
def test_the_plan_counts_new_requests_beside_the_repeated_ones(server):
    save_recipe("pool", captions=server.captions(prompt="Describe it.", keep_given=True), **MOSAIC)
    command(*NIGHTLY)
    for number in range(3, 8):
        Path(f"pool/{number}.txt").unlink()
    command("curate", save_recipe("pool", **MOSAIC), "max_lost=1", "documents.allow_no_text=true")
    save_recipe("pool", captions=server.captions(prompt="Name it.", keep_given=True), **MOSAIC)
    server.paid.clear()
    assert "redo 3 of its 8 answers (8 requests)" in command("status", "pool.yaml")
    command(*NIGHTLY)
    assert len(server.paid) == 8


@pytest.mark.parametrize("num_variants", [1, 2])
def test_only_images_without_stored_codes_are_announced_and_encoded(encoded, num_variants):
    for number in range(3):
        Path(f"pool/{number}.txt").write_text("Soft colours")
    variants = {"tokenize": {"noise_variants": num_variants}, "pack": {"repeats": num_variants}}
    save_recipe("pool", **MOSAIC | variants)
    command(*NIGHTLY)
    command("forget", "pool.yaml", "--where", "key = '0.png'", "--yes")
    for number in range(1, 8):
        Path(f"pool/{number}.txt").write_text("Other colours")
    save_image("pool/1.png", 11)
    save_image("pool/new.png", 12, caption="Soft colours")
    command("curate", "pool.yaml")
    command("workspace", "gc", "pool.yaml", "--days", "0")  # The codes need no earlier documents.

    encoded.clear()
    assert "redo 1 of its 7 rows (2 images to encode)" in command("status", "pool.yaml")
    assert announce("images to encode") == [2]
    command(*NIGHTLY)
    assert sum(encoded) == 2


def test_an_image_that_becomes_a_condition_does_not_keep_the_noise_of_a_target():
    codes = "SELECT doc_id, token_segments::VARCHAR FROM tokens"
    save_recipe("pool", **MOSAIC)
    command(*NIGHTLY)
    for workspace in ("workspace", "fresh"):
        command(*NIGHTLY, "documents.task=i2t", f"workspace={workspace}")
    assert select(codes) == select(codes, "fresh")
