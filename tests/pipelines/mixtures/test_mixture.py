"""Mixtures: shares of tokens, epochs, errors, and Table 2 of the paper."""

import itertools
from collections import Counter

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pytest

from nextscale.infra import config
from nextscale.infra.config import build
from nextscale.infra.errors import ConfigError
from nextscale.infra.sequence.paper_schedules import ROWS
from nextscale.infra.sequence.segments import Image, Text
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import load_record
from nextscale.packing.cost import Coefficients
from nextscale.packing.packs import open_packs, read_pack
from nextscale.packing.slices import Slicing
from nextscale.packing.strategies import Packing
from nextscale.pipelines.mixtures.dag import mix
from nextscale.pipelines.mixtures.recipe import Mixture
from nextscale.pipelines.recipes.built_in import built_in_recipes, recipe_path
from nextscale.pipelines.stages.pack.spec import PackComponent
from nextscale.pipelines.stages.pack.write_packs import PackTable
from nextscale.tokenize_offline.tokenizers.nextscale import Nextscale
from nextscale.tools.commands.cli import main
from nextscale.tools.reports.sections import pack_section
from nextscale.tools.reports.simulate.lengths import read_packs
from nextscale.tools.workspace.verify import find_errors
from tests.pipelines.conftest import stored_mixture
from tests.schedules import first_scales

NUM_SCALES = 4


def image(rng, role="target"):
    schedule = int(rng.integers(len(ROWS)))
    codes = rng.integers(0, 64, (2, first_scales(schedule, NUM_SCALES).num_codes))
    return Image(first_scales(schedule, NUM_SCALES), *codes, role)


def text(rng, most):
    return Text(rng.integers(0, 100, int(rng.integers(1, most))))


@pytest.fixture
def workspace(tmp_path, token_table):
    """Texts, captioned images and interleaved documents."""
    storage = Storage(str(tmp_path / "w"))
    rng = np.random.default_rng(0)
    texts = {f"t{i:04d}": ("text", [text(rng, 90)]) for i in range(900)}
    photos = {f"p{i:04d}": ("t2i", [text(rng, 20), image(rng)]) for i in range(500)}
    photos |= {f"q{i:04d}": ("i2t", [image(rng, "condition"), text(rng, 20)]) for i in range(80)}
    videos = {
        f"f{i:04d}": (
            "interleaved",
            list(itertools.chain(*((text(rng, 20), image(rng)) for _ in range(5)))),
        )
        for i in range(60)
    }
    token_table(storage, "texts-512", texts, 300, level=512, tokenizer_id="another")
    token_table(storage, "photos-256", photos, 150)
    token_table(storage, "videos-256", videos, 25)
    return storage


def mixture_of(storage, *components, **more):
    tree = {
        "name": "all",
        "workspace": storage.root,
        "components": list(components),
        "packing": {"tokens_per_pack": 300, "token_slack": 1.5, "window": 256},
        "drop_captions": 0.0,
    }
    return build(Mixture, tree | more)


TEXT = {"name": "text", "tokens": "texts-512", "share": 0.3}
T2I = {"name": "t2i", "tokens": "photos-256", "share": 0.5, "tasks": ["t2i"]}
VIDEO = {"name": "video", "tokens": "videos-256", "share": 0.2}


def rows_of(storage, record):
    return pa.concat_tables([storage.read_table(path) for path in record.metadata["plan"]])


def test_the_tokenizer_does_not_change_the_fingerprint(workspace):
    custom, bundled = (
        stored_mixture(mixture_of(workspace, T2I, VIDEO, **settings))
        for settings in ({"tokenizer": {"use": "nextscale", "weights": "ours.safetensors"}}, {})
    )
    assert (custom.tokenizer, bundled.tokenizer) == (Nextscale("ours.safetensors"), Nextscale())
    assert custom.fingerprint == bundled.fingerprint


def test_each_component_gets_its_share_of_the_tokens(workspace):
    mixture = mixture_of(workspace, TEXT, T2I, VIDEO)
    record = stored_mixture(mixture).materialize(workspace)
    rows = rows_of(workspace, record)
    tokens = rows["num_tokens"].to_numpy()
    component = rows["component"].to_numpy()
    by_component = np.bincount(component, tokens)
    for number, summary in enumerate(record.metadata["components"]):
        assert by_component[number] == summary["num_tokens"]
        # `TEXT`, `T2I` and `VIDEO` ask for these shares. Whole documents cannot match them exactly.
        assert abs(by_component[number] / tokens.sum() - (0.3, 0.5, 0.2)[number]) < 0.005
        # The shares vary slightly, because a document has up to 250 of a pack's 300 tokens.
        assert summary["deviation"] < 0.02

    # One component is used completely, and limits how much of the others is packed.
    assert min(summary["left_out_documents"] for summary in record.metadata["components"]) == 0
    assert max(summary["left_out_documents"] for summary in record.metadata["components"]) > 0
    # The workspace has 900 texts, 500 t2i documents and 60 videos.
    for summary, num_documents in zip(record.metadata["components"], (900, 500, 60), strict=True):
        component_number = record.metadata["components"].index(summary)
        taken_ids = rows.filter(pa.array(component == component_number))["doc_id"].to_pylist()
        assert (
            len(taken_ids) == len(set(taken_ids)) == num_documents - summary["left_out_documents"]
        )

    # The packs follow the plan, and have the tokenizer of the components with images.
    packs = open_packs(workspace.path("packs/all"))
    # `token_table` uses the tokenizer id "t" by default, while the texts have another id.
    assert (packs.metadata.level, packs.metadata.tokenizer_id) == (256, "t")
    packed_ids = [d.doc_id for i in range(packs.num_packs) for d in read_pack(packs, i).documents]
    assert packed_ids == rows["doc_id"].to_pylist()

    # The views, the report and the simulator agree with the plan.
    with catalog.connect(workspace) as con:
        assert con.sql("SELECT count(*) FROM pack_plan").fetchall() == [(len(rows),)]
        section = dict(pack_section(con, workspace, record).metadata)
    # The report shows a share of about 20% for the videos.
    assert section["video"].startswith("20.") or section["video"].startswith("19.")
    assert "% of the tokens, asked for 20.0" in section["video"]
    assert read_packs(workspace, "all").lengths.num_tokens.tolist() == tokens.tolist()


def test_a_component_is_repeated_to_reach_its_share(workspace):
    repeated_video = VIDEO | {"share": 0.6, "max_epochs": 3}
    record = stored_mixture(mixture_of(workspace, TEXT, repeated_video)).materialize(workspace)
    # The videos are component 1.
    video = record.metadata["components"][1]
    assert 1 < video["epochs"] <= 3
    rows = rows_of(workspace, record)
    rows = rows.filter(pa.array(rows["component"].to_numpy() == 1))
    epoch = rows["epoch"].to_numpy()
    repeat = rows["repeat"].to_numpy()
    assert np.array_equal(epoch, repeat)  # Every document is packed once per epoch.
    # Every epoch but the last contains all 60 videos.
    rows_per_epoch = np.bincount(epoch)
    assert set(rows_per_epoch[:-1].tolist()) == {60}
    assert 0 < rows_per_epoch[-1] <= 60
    assert len(set(zip(rows["doc_id"].to_pylist(), repeat.tolist(), strict=True))) == len(rows)

    # The epochs follow each other, apart from mixing within a window. Each has its own order.
    mean_positions = [np.flatnonzero(epoch == e).mean() for e in range(len(rows_per_epoch))]
    assert mean_positions == sorted(mean_positions)
    orders = [rows["doc_id"].to_numpy()[epoch == e].tolist() for e in range(2)]
    assert orders[0] != orders[1]


def test_the_number_of_tokens_can_be_set(workspace):
    mixture = mixture_of(workspace, TEXT, T2I, num_tokens=6_000)
    record = stored_mixture(mixture).materialize(workspace)
    tokens = sum(summary["num_tokens"] for summary in record.metadata["components"])
    # Each of the two components may round its quota down, or exceed it by its last document.
    # The longest texts have almost 90 tokens.
    assert 6_000 - 2 <= tokens <= 6_000 + 2 * 90

    # A single epoch of the videos has too few tokens for this number.
    with pytest.raises(
        ConfigError,
        match=r"component video: its share is 60,000 tokens, but max_epochs 1 allows only",
    ):
        stored_mixture(mixture_of(workspace, VIDEO, num_tokens=60_000)).materialize(workspace)


def test_long_edits_are_rejected_while_videos_are_cut(workspace, token_table, caplog):
    rng = np.random.default_rng(0)
    # Five edits have one condition image. The other five have nine, and do not fit into a pack.
    edits = {
        f"e{i:04d}": ("edit", [*(image(rng, "condition") for _ in range(n)), prompt, image(rng)])
        for i, (n, prompt) in enumerate([(n, Text(np.arange(5), False)) for n in (1, 9)] * 5)
    }
    token_table(workspace, "edits-256", edits)
    component = {"name": "edits", "tokens": "edits-256", "share": 1}
    options = {"split_at_images": True, "packing": {"tokens_per_pack": 120}}
    mixture = mixture_of(workspace, component, VIDEO, drop_captions=0.5, **options)
    metadata = stored_mixture(mixture).materialize(workspace).metadata
    assert metadata["rejected"] == {"cannot_be_cut": 5}
    assert "(5 cannot_be_cut): raise packing.tokens_per_pack" in caplog.text
    assert metadata["cut"] > 0

    # The five short edits are packed with both their images.
    packs = open_packs(workspace.path("packs/all"))
    documents = [d for i in range(packs.num_packs) for d in read_pack(packs, i).documents]
    roles = [
        [s.role for s in d.segments if isinstance(s, Image)] for d in documents if d.task == "edit"
    ]
    assert roles == [["condition", "target"]] * 5


def test_prompts_are_dropped_and_long_documents_are_split(workspace):
    packing = {"tokens_per_pack": 100, "window": 256}
    mixture = mixture_of(
        workspace, T2I, VIDEO, drop_captions=0.5, split_at_images=True, packing=packing
    )
    record = stored_mixture(mixture).materialize(workspace)
    metadata = record.metadata
    rows = rows_of(workspace, record)
    component, first_segment = (rows[name].to_numpy() for name in ("component", "first_segment"))
    is_photo = component == 0
    # A photo without its caption starts at segment 1.
    assert metadata["dropped_captions"] == (first_segment[is_photo] == 1).sum()
    with catalog.connect(workspace, query="pack_plan") as con:
        in_view = con.execute("SELECT count(*) FROM pack_plan WHERE without_text").fetchall()
    assert in_view == [(metadata["dropped_captions"],)]
    # Each caption is dropped at random, with the probability `drop_captions` of 0.5.
    assert 0.4 < metadata["dropped_captions"] / is_photo.sum() < 0.6
    assert metadata["cut"] > 0
    assert metadata["rejected"] == {}

    # The packed documents have the segments that the plan lists.
    packs = open_packs(workspace.path("packs/all"))
    documents = [d for i in range(packs.num_packs) for d in read_pack(packs, i).documents]
    assert [d.first_segment for d in documents] == first_segment.tolist()
    assert [bool(d.dropped) for d in documents] == (is_photo & (first_segment == 1)).tolist()
    assert [len(d.segments) for d in documents] == rows["num_segments"].to_pylist()

    # Without splitting, no video fits into a pack.
    unsplit_mixture = mixture_of(workspace, T2I, VIDEO, packing=packing)
    with pytest.raises(ConfigError, match="component video has no document that fits"):
        stored_mixture(unsplit_mixture).materialize(workspace)


@pytest.mark.parametrize(
    ("metadata", "message"),
    [
        ({"tokenizer_id": "u"}, "has tokenizer_id u, but tokens/photos-256 has t"),
        ({"num_codes": 128}, "has num_codes 128, but tokens/photos-256 has 64"),
        ({"vocabulary_id": "w"}, "has vocabulary_id w, but tokens/photos-256 has v"),
    ],
)
def test_tables_that_do_not_match_are_reported(workspace, token_table, metadata, message):
    """`photos-256` has the default metadata of `token_table`, such as the ids "t" and "v"."""
    rng = np.random.default_rng(1)
    token_table(workspace, "other-256", {"o": ("t2i", [text(rng, 9), image(rng)])}, **metadata)
    other = {"name": "other", "tokens": "other-256", "share": 1}
    with pytest.raises(ConfigError, match=message) as error:
        stored_mixture(mixture_of(workspace, TEXT, T2I, other))
    assert "\n" not in str(error.value)


@pytest.mark.parametrize(
    ("components", "more", "message"),
    [
        ([], {}, "components is empty"),
        ([T2I, T2I], {}, "duplicate component name `t2i`"),
        ([T2I | {"share": 0}], {}, "share is 0"),
        ([T2I | {"max_epochs": 0}], {}, "max_epochs is 0"),
        ([T2I], {"num_tokens": 0}, "num_tokens is 0"),
        ([T2I], {"name": "a/b"}, "name 'a/b'"),
        ([T2I], {"cost_model": "trained"}, "`trained`, which needs a single dataset"),
        ([T2I], {"drop_captions": 1.5}, "drop_captions is 1.5"),
        ([T2I | {"shares": 1}], {}, "did you mean `share`"),
    ],
)
def test_invalid_recipes_are_reported(tmp_path, components, more, message):
    with pytest.raises(ConfigError, match=message):
        mixture_of(Storage(str(tmp_path)), *components, **more)


def test_missing_tables_and_overlapping_components_are_reported(workspace):
    # The table's name is misspelled.
    missing = mixture_of(workspace, T2I | {"tokens": "photo-256"})
    with pytest.raises(ConfigError, match="tokens/photo-256 does not exist"):
        stored_mixture(missing)

    # The second noise variant was never tokenized.
    with pytest.raises(ConfigError, match="tokens/photos-256-r1 does not exist"):
        stored_mixture(mixture_of(workspace, T2I | {"noise_variants": 2}))

    # Two components select the same documents.
    overlapping = mixture_of(workspace, T2I, T2I | {"name": "again"})
    with pytest.raises(
        ConfigError, match="components t2i and again both contain documents of photos"
    ):
        stored_mixture(overlapping).materialize(workspace)


def test_the_command_prints_a_summary(workspace, tmp_path, capsys):
    path = tmp_path / "mix.yaml"
    path.write_text(
        f"kind: mixture\nname: all\nworkspace: {workspace.root}\ncomponents:\n"
        "  - {name: text, tokens: texts-512, share: 1}\n"
        "  - {name: images, tokens: photos-256, tasks: [t2i], share: 3}\n"
        "packing: {tokens_per_pack: 300}\n"
    )
    assert main(["pack", str(path), "num_tokens=8000"]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert [line.split()[0] for line in lines[:3]] == ["component", "text", "images"]
    # The images have 3 of the 1 + 3 shares.
    assert "75.00%" in lines[2]

    record = load_record(workspace, "packs/all")
    assert record is not None
    # The images are component 1.
    num_packed = Counter(rows_of(workspace, record)["component"].to_pylist())[1]
    # The table has 500 t2i documents, and 80 i2t documents that `tasks` excludes.
    removed = f"80 tasks - {500 - num_packed} beyond its share"
    assert lines[4] == f"images: 580 documents - {removed} = {num_packed} packed"
    assert lines[6] == f"{record.num_rows} packs in {workspace.root}/packs/all"
    # The Python function returns the same packs as the command has written.
    assert mix(path, ["num_tokens=8000"]).packs == record

    # An invalid mixture is reported with exit status 2.
    assert main(["pack", str(path), "components=[]"]) == 2
    assert capsys.readouterr().err.splitlines()[-1].startswith("nextscale pack: ")


TABLE_2 = {  # level, then millions of texts, t2i, i2t, editing and interleaved documents
    "alignment": (256, None, 5, 5, None, None),
    "pretrain_256": (256, 662, 1891, 520, None, 147),
    "pretrain_512": (512, 700, 345, None, 20, 5),
    "pretrain_1024": (1024, 47, 10, None, 2, 0.5),
    "ct": (1024, 47, 9, None, 2, None),
    "sft": (1024, 5, 1, None, 0.1, None),
}


@pytest.mark.parametrize("stage", TABLE_2)
def test_the_recipes_have_the_shares_of_table_2(stage):
    level, *millions = TABLE_2[stage]
    mean_codes = np.mean([row.at(level).num_codes for row in ROWS])
    # These are the assumed tokens per document. A target image adds one position to its codes, and
    # a condition image adds two.
    lengths = {
        "text": 470,
        "t2i": 100 + mean_codes + 1,
        "i2t": mean_codes + 2 + 100,
        "edit": mean_codes + 2 + 60 + mean_codes + 1,
        "interleaved": (3 if level == 1024 else 4) * (100 + mean_codes + 1),
    }
    tokens = {
        name: number * length
        for (name, length), number in zip(lengths.items(), millions, strict=True)
        if number
    }

    # A component's name starts with its task, and the shares of one task are added up.
    mixture = config.load(Mixture, recipe_path(f"mixture_{stage}"))
    shares = Counter()
    for component in mixture.components:
        shares[component.name.partition("-")[0]] += component.share
    assert shares.keys() == tokens.keys()
    for name, share in shares.items():
        # The shares in the recipes are rounded.
        assert abs(share - tokens[name] / sum(tokens.values())) < 1e-4
    for component in mixture.components:
        assert component.level == (None if component.name == "text" else level)

    # Without a limit, a stage would use the far larger datasets of the earlier stages.
    if stage not in ("pretrain_256", "pretrain_512"):
        assert mixture.num_tokens == pytest.approx(1e6 * sum(tokens.values()), rel=0.01)

    # Every built-in mixture has a row in `TABLE_2`.
    assert sum(name.startswith("mixture_") for name in built_in_recipes()) == len(TABLE_2)


def test_documents_that_fit_only_without_their_prompt_are_rejected_in_every_epoch(
    tmp_path, token_table
):
    """Otherwise, the model would see these images, but never their captions."""
    storage = Storage(str(tmp_path))
    rng = np.random.default_rng(0)

    def image():
        codes = rng.integers(0, 64, (2, first_scales(20, 4).num_codes))
        return Image(first_scales(20, 4), *codes)

    def text(length):
        return Text(rng.integers(0, 100, length))

    # A prompt of 200 ids leaves no room for its image in a pack of 200 tokens.
    documents = {f"p{i:03d}": ("t2i", [text(200), image()]) for i in range(40)}
    documents |= {f"t{i:03d}": ("t2i", [text(5), image()]) for i in range(20)}
    table = token_table(storage, "p-256", documents, 25)
    packs = PackTable(
        "p-256",
        (PackComponent("p", table, max_epochs=3),),
        Packing("fixed_length", tokens_per_pack=200),
        Coefficients(1.0, 0.0, 0.0),
        Slicing(drop_captions=0.5),
    )
    record = packs.materialize(storage)
    rows = pa.concat_tables([storage.read_table(path) for path in record.metadata["plan"]])

    # The plan lists each document once in each of the 3 epochs.
    planned = rows.group_by("doc_id").aggregate([("repeat", "count_distinct")])
    assert set(planned["repeat_count_distinct"].to_pylist()) == {3}
    num_over_cap = pc.sum(pc.equal(rows["reason"], "over_token_cap")).as_py()
    assert record.metadata["rejected"] == {"over_token_cap": num_over_cap}
    # The 40 documents with long prompts are rejected in each of the 3 epochs.
    assert num_over_cap == 3 * 40
    assert list(find_errors(storage, packs, Counter())) == []


def test_impossible_quotas_and_names_are_reported(tmp_path, token_table):
    storage = Storage(str(tmp_path))
    rng = np.random.default_rng(0)
    for name in ("a", "b"):
        documents = {f"{name}{i}": ("text", [text(rng, 20)]) for i in range(20)}
        token_table(storage, f"{name}-256", documents, 10)
    components = [{"name": n, "tokens": f"{n}-256", "share": 0.5} for n in ("a", "b")]
    # Two components cannot share a total of one token.
    tree = {"name": "all", "workspace": storage.root, "components": components, "num_tokens": 1}
    mixture = build(Mixture, tree | {"packing": {"tokens_per_pack": 100}})
    with pytest.raises(ConfigError, match="component a: its share is less than 1 token"):
        stored_mixture(mixture).materialize(storage)

    # A mixture must not have the name of a tokens table.
    tree["name"] = "a-256"
    with pytest.raises(ConfigError, match="name a-256 is the name of a tokens table"):
        stored_mixture(build(Mixture, tree))
