"""Every modality from its files to packs, alone and in mixtures.

The reference is what the tests have written to the sources. Packed images are decoded, and
recognised by their colours.
"""

import re
import shutil
import time
from collections import Counter
from functools import cache
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from PIL import Image

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.segments import count
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import versions
from nextscale.infra.tables.decision_schemas import DECISIONS
from nextscale.infra.tables.records import load_record
from nextscale.lab.diffusion.dataset import TokenizedImages
from nextscale.lab.tokenizer_training.image_sources import open_documents
from nextscale.pipelines.mixtures.dag import mix
from nextscale.pipelines.mixtures.needed import NeededInput
from nextscale.pipelines.stages.hold_out import split_roles
from nextscale.tokenize_offline import codes, text
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale
from nextscale.tools.commands.cli import main
from tests.pipelines.mixture_datasets import (
    ASSISTANT,
    CHAT_END,
    END,
    SOURCES,
    USER,
    picture,
    query,
    write_clips,
    write_edits,
    write_mixture,
    write_pages,
    write_photos,
    write_recipe,
    write_talks,
    write_texts,
)

pytestmark = pytest.mark.usefixtures("in_stages", "without_summaries", "folder")

NUM_PICTURES = 120


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in SOURCES:
        Path(name).mkdir()


@cache
def network():
    return Nextscale().load(torch.device("cpu"))


@cache
def tiny_thumbnails():
    return np.stack([np.asarray(picture(n).resize((6, 6)), float) for n in range(NUM_PICTURES)])


@cache
def recognise(input_codes, schedule):
    """Return the number of the picture that is most similar to the decoded codes."""
    [rgb] = codes.decode(network(), np.array([input_codes]), schedule)
    distances = np.abs(tiny_thumbnails() - np.asarray(Image.fromarray(rgb).resize((6, 6))))
    return int(distances.mean(axis=(1, 2, 3)).argmin())


def describe(segment):
    if segment.kind == "text":
        return text.load().decode(segment.ids.tolist()), segment.loss
    assert segment.has_loss == (segment.role == "target")
    return segment.role, recognise(tuple(segment.input_codes.tolist()), segment.schedule)


def packed(name):
    """Return the different documents of packs: texts with their loss, and roles with pictures."""
    packs = nextscale.open_packs(f"workspace/packs/{name}")
    documents = {d.doc_id: d for i in range(len(packs)) for d in packs[i].documents}
    return Counter(tuple(map(describe, document.segments)) for document in documents.values())


def pictures_in(documents):
    return {n for document in documents for role, n in document if role in ("target", "condition")}


@pytest.fixture
def encoded(monkeypatch):
    """The number of images that the tokenizer has encoded, by their side."""
    counts = Counter()
    encode = codes.encode_features

    def count_images(network, images, *arguments):
        counts.update(len(image) for image in images)
        return encode(network, images, *arguments)

    monkeypatch.setattr(codes, "encode_features", count_images)
    return counts


@pytest.mark.nightly
def test_packs_contain_the_current_documents_of_every_modality():
    """Each `write_*` helper writes images with the given numbers, and returns their documents."""
    expected = {
        "photos": write_photos(range(4)),
        "edits": write_edits([(10, 11), (12, 13, 14), (15, 16)]),
        "talks": write_talks([(20,), (21, 22, 23), (24,)]),
        "pages": write_pages([(30, 31), (32, 33)]),
        "clips": write_clips([40, 41]),
        "texts": write_texts(range(5)),
    }

    # Pack each dataset alone, and then all of them in one mixture.
    for dataset, documents in expected.items():
        result = nextscale.run(nextscale.load_recipe(write_recipe(dataset)))
        assert packed(Path(result.packs).name) == Counter(documents), dataset
    mixture = write_mixture("all", *SOURCES, split_at_images=True)
    mix(mixture)
    assert packed("all") == Counter(d for documents in expected.values() for d in documents)

    # Each dataset loses a sample, and the text or image of another one changes.
    Path("photos/0.png").unlink()
    Path("photos/1.txt").write_text("A corrected caption.")
    picture(99).save("photos/2.png")
    current = [
        (("A corrected caption.", True), ("target", 1), (END, True)),
        (("Photo number 2.", True), ("target", 99), (END, True)),
        expected["photos"][3],
        *write_edits([(10, 17), (12, 13, 14)]),
        *write_talks([(25,), (21, 22, 23)]),
        *write_pages([(30, 34)]),
        *write_clips([42]),
        *write_texts(range(2, 7)),
    ]
    mix(mixture)
    assert packed("all") == Counter(current)
    assert main(["packs", "verify", "all", "-w", "workspace"]) == 0


@pytest.mark.integration
def test_stored_tokens_are_only_mixed_while_they_match_their_documents():
    documents = write_photos(range(3))
    recipe = nextscale.load_recipe(write_recipe("photos"))
    nextscale.run(recipe, "tokenize")
    mixture = write_mixture("all", {"name": "photos", "recipe": None, "tokens": "photos-64"})
    mix(mixture)
    assert packed("all") == Counter(documents)
    # A chat component creates a second table of tokens, photos-chat-64.
    mix(write_mixture("sft", {"name": "photos", "chat": True}))

    # A corrected caption makes both tables of tokens outdated.
    Path("photos/1.txt").write_text("A corrected caption.")
    nextscale.run(recipe, "curate")
    for tokens in ("photos-64", "photos-chat-64"):
        with pytest.raises(ConfigError, match=f"documents/photos .*tokens/{tokens}"):
            mix(mixture, {"components.photos.tokens": tokens})

    # After tokenizing again, the document with the old caption is gone.
    nextscale.run(recipe, "tokenize")
    mix(mixture)
    assert documents[1] not in packed("all")


@pytest.mark.integration
def test_a_later_stage_neither_shrinks_an_earlier_one_nor_tokenizes_again(encoded, capsys):
    write_photos(range(3))
    write_photos(range(3, 8), side=128)
    write_recipe("photos")
    first_mixture = write_mixture("first", "photos")
    first_packs = mix(first_mixture).packs
    mix(write_mixture("large", {"name": "photos", "level": 128}, size=1_200))
    # All eight photos are encoded at level 64, but only five are large enough for level 128.
    assert encoded == {64: 8, 128: 5}

    # A third stage selects photos 6 and 7, and prints why the others are left out.
    best_mixture = write_mixture("best", {"name": "photos", "level": 128, "where": "key >= '6'"})
    assert main(["pack", best_mixture]) == 0
    *_, line = re.findall(r"(?m)^photos: .*packed$", capsys.readouterr().out)
    counts = ["8 samples", "8 documents", "3 too_small_for_level", "3 where", "2 packed"]
    assert re.findall(r"\d+ \w+", line) == counts
    assert pictures_in(packed("large")) == {3, 4, 5, 6, 7}
    assert pictures_in(packed("best")) == {6, 7}
    assert main(["packs", "verify", best_mixture]) == 0
    # The recipe's own documents still include all eight photos.
    assert len(open_documents(["workspace/documents/photos"]).names) == 8
    with nextscale.connect("workspace") as con:
        assert con.sql("FROM component_decisions").columns == ["component", *DECISIONS.names]

    # Weeks later, the documents of the first level still exist.
    storage = Storage("workspace")
    # This cleans up as if 30 days had passed, with a retention period of 7 days.
    versions.remove_unused(storage, "documents/photos", 7, time.time() + 30 * 86_400)
    runs = storage.names("runs")
    assert mix(first_mixture).packs == first_packs
    assert storage.names("runs") == runs
    assert encoded == {64: 8, 128: 5}
    assert query("SELECT DISTINCT status FROM results") == [("kept",)]


def test_a_mixture_only_selects_its_documents_again_after_a_change(encoded):
    def count_selections(where):
        mixture = write_mixture("best", {"name": "photos", "where": where})
        with patch.object(NeededInput, "rows", autospec=True, side_effect=NeededInput.rows) as rows:
            mix(mixture)
        return rows.call_count

    write_photos(range(8))
    write_recipe("photos")
    assert count_selections("key >= '6'")
    assert count_selections("key >= '6'") == 0
    assert count_selections("key >= '5'")
    write_photos([8])
    assert count_selections("key >= '5'")
    assert count_selections("key >= '5'") == 0
    assert pictures_in(packed("best")) == {5, 6, 7, 8}
    assert encoded == {64: 4}


def packed_images(name):
    """Return the number of codes and the picture of each image in packs, including repeats."""
    packs = nextscale.open_packs(f"workspace/packs/{name}")
    segments = (s for i in range(len(packs)) for d in packs[i].documents for s in d.segments)
    return [(len(s.input_codes), describe(s)[1]) for s in segments if s.kind == "image"]


def pictures_by_size(name):
    """Return the set of packed pictures for each image size, from small to large."""
    images = packed_images(name)
    return [{n for size, n in images if size == wanted} for wanted in sorted(dict(images))]


@pytest.mark.integration
def test_datasets_of_different_levels_are_mixed_by_their_shares():
    write_photos(range(4), side=128)
    write_edits([(10, 11), (12, 13)])
    write_recipe("photos")
    write_recipe("edits")
    photos = {"name": "photos", "level": 128, "share": 3}
    mix(write_mixture("all", "edits", photos, num_tokens=4_000))
    assert pictures_by_size("all") == [{10, 11, 12, 13}, {0, 1, 2, 3}]
    assert main(["packs", "verify", "all", "-w", "workspace"]) == 0

    # The metadata describes the largest images, although they are not the first component.
    packs = nextscale.open_packs("workspace/packs/all")
    schedules = load_record(Storage("workspace"), "tokens/photos-128").metadata["schedules"]
    assert (packs.metadata.level, list(packs.metadata.schedules)) == (128, schedules)

    # Each component ends with the document that reaches its share of the tokens.
    documents = [d for i in range(len(packs)) for d in packs[i].documents]
    for source, quota in ("edits", 1_000), ("photos", 3_000):
        lengths = [count(d.segments).num_tokens for d in documents if d.source == source]
        assert quota <= sum(lengths) < quota + max(lengths)


@pytest.mark.nightly
@pytest.mark.parametrize("order", [("small", "large"), ("large", "small")], ids="-".join)
def test_a_recipe_is_mixed_at_two_levels(encoded, order):
    """Photos 0 and 1 are too small for level 128, and `where` removes photo 5 from this level."""
    write_photos(range(2))
    write_photos(range(2, 6), side=128)
    write_recipe("photos")
    settings = {"small": {"chat": True}, "large": {"level": 128, "where": "key < '5'"}}
    components = [{"name": name, "recipe": "photos.yaml"} | settings[name] for name in order]
    mixture = write_mixture("all", *components)
    result = mix(mixture)
    assert pictures_by_size("all") == [{0, 1, 2, 3, 4, 5}, {2, 3, 4}]
    assert result.removals == {
        "small": {"packed": 6},
        "large": {"too_small_for_level": 2, "where": 1, "packed": 3},
    }
    assert nextscale.open_packs("workspace/packs/all").metadata.level == 128
    assert main(["packs", "verify", mixture]) == 0

    # Only the small photos are chats. Both levels have half of the 1,200 tokens.
    packs = nextscale.open_packs("workspace/packs/all")
    documents = [d for i in range(len(packs)) for d in packs[i].documents]
    sizes = sorted(dict(packed_images("all")))
    for size, is_chat in zip(sizes, (True, False), strict=True):
        selected = [d.segments for d in documents if len(d.segments[1].input_codes) == size]
        assert {describe(segments[0])[0].startswith(USER) for segments in selected} == {is_chat}
        lengths = [count(segments).num_tokens for segments in selected]
        assert 600 <= sum(lengths) < 600 + max(lengths)

    # A second run only looks for newly needed documents, and computes no row.
    storage = Storage("workspace")
    earlier_names = set(storage.names("runs"))
    assert mix(mixture).packs == result.packs
    new_names = set(storage.names("runs")) - earlier_names
    runs = [storage.read_json(f"runs/{name}") for name in new_names]
    assert {(run["table"], run["rows_computed"]) for run in runs} <= {("documents/photos", 0)}
    assert encoded == {64: 6, 128: 3}
    # The recipe's own documents include all six photos.
    assert len(open_documents(["workspace/documents/photos"]).names) == 6

    # A forgotten photo leaves both levels, and does not return with the next mix.
    assert main(["forget", "photos.yaml", "--where", "key = '3.png'", "--verify"]) == 0
    assert pictures_by_size("all") == [{0, 1, 2, 4, 5}, {2, 4}]
    mix(mixture)
    assert pictures_by_size("all") == [{0, 1, 2, 4, 5}, {2, 4}]


@pytest.mark.integration
def test_a_photo_is_held_out_at_all_levels():
    write_photos(range(10), side=128)
    write_recipe("photos", hold_out=0.4)
    large = {"name": "large", "recipe": "photos.yaml", "level": 128}
    # The split depends on the bytes that Pillow writes, and may leave few photos for training.
    small = {"name": "photos", "max_epochs": 100}
    mix(write_mixture("all", small, large, size=1_500))
    small_held_out, large_held_out = pictures_by_size("all-validation")
    assert small_held_out == large_held_out
    assert pictures_by_size("all") == [{*range(10)} - small_held_out] * 2
    assert main(["packs", "verify", "all-validation", "-w", "workspace"]) == 0

    # Without `hold_out`, the validation packs are removed.
    write_recipe("photos")
    assert mix("mixture_all.yaml").validation is None
    assert load_record(Storage("workspace"), "packs/all-validation") is None


@pytest.mark.integration
def test_photos_of_earlier_packs_are_excluded_at_another_level_and_as_chats():
    write_photos(range(6), side=128)
    write_recipe("photos")
    mix(write_mixture("first", {"name": "photos", "where": "key < '2'"}))
    for name, settings in ("large", {"level": 128}), ("sft", {"chat": True}):
        component = {"name": "photos", "max_epochs": 1} | settings
        mix(write_mixture(name, component, num_tokens=None, exclude=[{"packs": "first"}]))
        assert pictures_by_size(name) == [{2, 3, 4, 5}]


@pytest.mark.integration
def test_chats_have_loss_on_the_response_only_and_reuse_the_codes(encoded):
    """A segment is (text, has_loss) or (role, image number). `encoded` counts images by side."""
    write_photos(range(6))
    write_edits([(10, 11, 12)])
    write_recipe("photos", documents={"level": 64, "inversion": 0.5})
    write_recipe("edits")
    mix(write_mixture("plain", "photos", "edits"))
    # An inverted photo is a condition, as the inputs 10 and 11 of the edit are.
    inverted = {n for document in packed("plain") for role, n in document if role == "condition"}
    # Some of the photos are inverted, but not all.
    assert {10, 11} < inverted < {*range(6), 10, 11}

    # The chats reuse the codes of the six photos and the three images of the edit.
    mix(write_mixture("sft", *({"name": name, "chat": True} for name in ("photos", "edits"))))
    assert encoded == {64: 9}
    inputs = (USER, False), ("condition", 10), ("condition", 11)
    expected = [(*inputs, ("Make 12." + ASSISTANT, False), ("target", 12), *CHAT_END)]
    for n in range(6):
        caption = f"Photo number {n}."
        generation = (USER + caption + ASSISTANT, False), ("target", n), *CHAT_END
        question = (USER, False), ("condition", n), (ASSISTANT, False)
        captioning = *question, (caption + "<|im_end|>", True), CHAT_END[1]
        expected.append(captioning if n in inverted else generation)
    assert packed("sft") == Counter(expected)

    # One chat component is enough to mark the packs as chats.
    mix(write_mixture("half", "photos", {"name": "edits", "chat": True}))
    for name, is_chat in ("plain", False), ("half", True), ("sft", True):
        assert nextscale.open_packs(f"workspace/packs/{name}").metadata.chat == is_chat

    # A forgotten photo leaves the chats, and does not return with the next mix.
    assert main(["forget", "photos.yaml", "--where", "key = '3.png'", "--verify"]) == 0
    assert pictures_in(packed("sft")) == {0, 1, 2, 4, 5, 10, 11, 12}
    mix("mixture_sft.yaml")
    assert pictures_in(packed("sft")) == {0, 1, 2, 4, 5, 10, 11, 12}


@pytest.mark.integration
@pytest.mark.promise
def test_no_held_out_image_is_trained_on_in_any_component():
    """Images 0 to 19 are shared by four datasets, in which they have different roles."""
    write_photos(range(20))
    write_edits([(n % 20, (n + 7) % 20, 20 + n) for n in range(0, 40, 2)])
    write_talks([(n % 20,) for n in range(30)] + [(60 + n, n) for n in range(0, 20, 3)])
    write_pages([(80 + n, n) for n in range(20)])
    write_clips(range(100, 108), starts=(0, 3))
    write_texts(range(20))
    shares = {"photos": 0.1, "edits": 0.1, "talks": 0.1, "pages": 0, "clips": 0.4, "texts": 0.3}
    for dataset, share in shares.items():
        write_recipe(dataset, hold_out=share)
    result = mix(write_mixture("all", *SOURCES, size=4_000))

    # No image or document is in both sets, although some of the shared images are held out.
    training = packed("all")
    validation = packed("all-validation")
    assert pictures_in(training).isdisjoint(pictures_in(validation))
    assert training.keys().isdisjoint(validation)
    assert pictures_in(validation) & {*range(20)}
    for name, counts in result.removals.items():
        assert counts["packed"] > 0, name
    # No page is held out itself, but pages that show a held-out image are left out.
    assert result.removals["pages"]["related to held out"] > 0

    # Each held-out document is packed once, whatever the shares are.
    rows = query("""
        SELECT count(*), count(DISTINCT doc_id) FROM pack_plan WHERE pack_set = 'all-validation'
    """)
    num_held_out = sum(counts.get("held out", 0) for counts in result.removals.values())
    assert rows == [(num_held_out, num_held_out)]
    assert sum(counts["packed"] for counts in result.removals.values()) == training.total()
    assert main(["packs", "verify", "all-validation", "-w", "workspace"]) == 0


@pytest.mark.integration
def test_an_earlier_stage_leaves_out_the_held_out_targets_of_a_later_one():
    """Photos 0 to 9 are also the targets of the edits, of which 40% are held out."""
    write_photos(range(10))
    write_edits([(20 + n, n) for n in range(10)])
    write_recipe("photos")
    write_recipe("edits", hold_out=0.4)
    mix(write_mixture("first", "photos", later_recipes=["edits.yaml"]))
    mix(write_mixture("second", "edits"))
    targets = pictures_in(packed("second-validation")) & {*range(10)}
    assert targets
    assert pictures_in(packed("first")) == {*range(10)} - targets


@pytest.mark.integration
def test_edits_and_conversations_that_exceed_a_pack_are_rejected_whole():
    # Only the first document of each dataset fits into a pack.
    short_documents = [
        *write_edits([(10, 11), (12, 13, 14)])[:1],
        *write_talks([(20,), (21, 22, 23)])[:1],
    ]
    for dataset in ("edits", "talks"):
        write_recipe(dataset)
    options = {"packing": {"tokens_per_pack": 70}, "split_at_images": True}
    result = mix(write_mixture("all", "edits", "talks", size=200, **options))
    assert packed("all") == Counter(short_documents)
    assert [*result.removals.values()] == [{"cannot_be_cut": 1, "packed": 1}] * 2


def held_out_keys(dataset, role="validation", **sections):
    nextscale.run(nextscale.load_recipe(write_recipe(dataset, **sections)), "curate")
    rows = query(f"SELECT key FROM held_out JOIN samples USING (sample_id) WHERE role = '{role}'")
    return {key for (key,) in rows}


@pytest.mark.integration
def test_the_split_stays_when_files_are_renamed_or_added():
    write_photos(range(20))
    before = held_out_keys("photos", hold_out=0.3)
    assert 2 < len(before) < 12  # About 30% of the 20 photos are held out.

    # Move the photos into the subfolder photos/moved, and add ten new ones.
    shutil.move("photos", "moved")
    shutil.copytree("moved", "photos/moved")
    write_photos(range(20, 30))
    after = held_out_keys("photos", hold_out=0.3)
    assert {key for key in after if key.startswith("moved/")} == {f"moved/{k}" for k in before}


@pytest.mark.integration
def test_tokenizers_and_decoders_are_not_trained_on_held_out_images():
    write_photos(range(10))
    recipe = nextscale.load_recipe(write_recipe("photos", hold_out=0.4))
    nextscale.run(recipe, "tokenize")
    training_rows = query(
        "SELECT sample_id, caption FROM samples ANTI JOIN held_out USING (sample_id)"
    )
    assert 2 < len(training_rows) < 9  # About 60% of the 10 photos remain.

    # Tokenizer training reads only the remaining photos.
    names = open_documents(["workspace/documents/photos"]).names.to_pylist()
    assert sorted(names) == sorted(dict(training_rows))

    # Decoder training draws all of the remaining photos, and no others.
    images = TokenizedImages(recipe, load_record(recipe.storage, "tokens/photos-64"))
    rng = np.random.default_rng(0)
    assert {images.draw(rng, rng, 1).caption for _ in range(100)} == {*dict(training_rows).values()}


def test_samples_with_the_same_hold_out_by_value_are_held_out_together():
    write_photos(range(10, 90, 2))
    keys = held_out_keys("photos", hold_out=0.4, hold_out_by="left(key, 1)")
    # Five photos share each first digit, so only whole groups are held out.
    assert {*Counter(key[0] for key in keys).values()} == {5}

    # A misspelt column or metadata field is an error.
    with pytest.raises(ConfigError, match="hold_out_by: unknown column `kye`"):
        held_out_keys("photos", hold_out=0.4, hold_out_by="kye")
    with pytest.raises(ConfigError, match="null for all samples of photos"):
        held_out_keys("photos", hold_out=0.4, hold_out_by="metadata->>'vidoe_id'")


@pytest.mark.integration
def test_a_logo_does_not_take_all_pages_from_training(monkeypatch):
    # All 12 pages share image 0, so each page is held out or related to a held-out page.
    write_pages([(0, n) for n in range(1, 13)])
    related = held_out_keys("pages", "related", hold_out=0.3)
    assert len(related) + len(held_out_keys("pages", hold_out=0.3)) == 12

    # With a limit below 12 pages, the shared image counts as a logo and relates no pages.
    shutil.rmtree("workspace/held_out")
    monkeypatch.setattr(split_roles, "MAX_SHARING", 11)
    assert not held_out_keys("pages", "related", hold_out=0.3)


@pytest.mark.parametrize(
    ("components", "message"),
    [
        ([{"name": "photos", "where": "claritie > 0"}], "component photos: .*mean `clarity`"),
        ([{"name": "photos", "where": "clarity"}], "component photos: .*FLOAT"),
        ([{"name": "photos", "level": 300}], "component photos: .*level is 300"),
        ([{"name": "photos", "recipe": "foto.yaml"}], "recipe foto.yaml does not exist"),
        ([{"name": "photos", "recipe": "clips"}], "nextflow, .*: copy it to ./clips.yaml"),
        ([{"name": "photos", "tokens": "photos-64"}], "either `recipe` or `tokens`"),
        ([{"name": "a", "recipe": None, "tokens": "a-64", "where": "true"}], "needs a `recipe`"),
        (["photos", {"name": "a", "recipe": None, "tokens": "a-64"}], "tokens/a-64 does not exist"),
        ([{"name": "photos", "tasks": ["ti2"]}], "tasks contains `ti2`"),
        (["photos", {"name": "texts", "level": 64}], "has only texts"),
        (["photos", {"name": "texts", "chat": True}], "`chat` is for images and pairs"),
        (["photos", {"name": "again", "recipe": "photos.yaml"}], "both contain documents of"),
        (
            ["photos", {"name": "again", "recipe": "photos.yaml", "level": 64}],
            "both contain documents of photos-64",
        ),
        (["photos", "talks"], "dataset talks: "),
    ],
)
def test_mistakes_are_reported_before_any_work(components, message):
    write_photos([0])
    write_edits([(1, 2)])
    write_texts([0])
    for dataset in SOURCES:
        write_recipe(dataset)
    # Each case has one invalid component. The source of "talks" has no files.
    with pytest.raises(ConfigError, match=message):
        mix(write_mixture("all", *components))
    assert not Path("workspace/samples").exists()


def test_a_component_of_another_workspace_gets_the_line_to_change():
    write_photos([0])
    write_recipe("photos")
    with pytest.raises(ConfigError, match=r"photos\.yaml has .*: set `workspace: \S*other` in it"):
        mix(write_mixture("all", "photos", workspace="other"))
