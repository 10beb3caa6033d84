"""A first attempt at the paper's pipeline works, or stops before it costs anything."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import duckdb
import pytest
import skimage.data
from PIL import Image

import nextscale
from nextscale.examples.demo.clips import BUNNY, read_packaged_video
from nextscale.infra.tables.records import load_record
from nextscale.packing.embedding import initial_vectors
from nextscale.pipelines.recipes.training import train_config
from nextscale.pipelines.stages.pack.write_packs import code_dim_of
from nextscale.tokenize_offline.protocol import codebook_of
from nextscale.tokenize_offline.tokenizers.latent import Latent
from nextscale.tools.reports.report import write_report
from tests.chat_server import chat_server, completion, width_of_image
from tests.pipelines.projects import TINY_MODEL, command, save_image, save_recipe, select


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for seed in range(4):
        save_image(f"photos/{seed}.png", seed, 150, f"A pattern with the number {seed}.")


def test_a_level_that_no_image_reaches_stops_the_run_with_a_fix_that_works():
    recipe = save_recipe("photos", documents={"level": 512}, tokenize={}, pack={})
    assert re.search(r"150x150.* documents\.level=128", command("pack", recipe, status=2))
    assert not Path("workspace/samples").exists()

    command("pack", recipe, "documents.level=128")
    assert select("SELECT DISTINCT level FROM tokens WHERE error IS NULL") == [128]


def test_one_large_image_is_enough_and_curation_only_warns():
    recipe = save_recipe("photos", documents={"level": 256}, tokenize={}, pack={})
    with chat_server(lambda _: (200, completion("A pattern of soft colours."))) as url:
        captioner = f"captions.operator={{engine: openai, base_url: '{url}', model: m}}"
        assert re.search(r"warning: documents\.level .*256", command("curate", recipe, captioner))
    save_image("photos/large.png", 9, 256, "A larger pattern of colours.")
    command("pack", recipe, "workspace=other")
    assert select("SELECT sum(num_documents) FROM packs", "other") == [1]


def test_tokens_keep_a_lower_level_of_their_own():
    recipe = save_recipe("photos", documents={"level": 128}, tokenize={"operator": {"level": 64}})
    assert nextscale.load_recipe(recipe).tokens_name == "photos-64"


def test_packs_without_held_out_documents_are_complete():
    train = {"steps": 1, "model": TINY_MODEL, "restrict_text_vocabulary": True}
    split = {"hold_out": 0.5, "hold_out_by": "caption"}  # The files' bytes change with Pillow.
    recipe = save_recipe("photos", tokenize={}, pack={}, train=train, **split)
    command("pack", recipe)
    assert select("SELECT DISTINCT pack_set FROM packs") == ["photos-64", "photos-64-validation"]

    # The earlier validation packs must go, because their documents are now trained on.
    fewer = ("hold_out=0.0001", "pack.outdated=rebuild")
    assert "no validation" in command("pack", recipe, *fewer)
    assert select("SELECT pack_set, sum(num_documents) FROM packs GROUP BY 1") == [("photos-64", 4)]
    command("train", recipe, *fewer)
    assert re.search("Next: .* report", command("status", recipe, *fewer))


def test_a_split_that_takes_all_documents_is_named_with_a_fix_that_works():
    # All samples have the same value, so they are on one side of the split.
    split = {"hold_out": 0.5, "hold_out_by": "source"}
    recipe = save_recipe("photos", tokenize={}, pack={}, **split)
    assert "`hold_out` leaves no document for training" in command("pack", recipe, status=2)
    command("pack", recipe, "hold_out=0.0001")


def test_a_split_that_the_packs_do_not_have_yet_is_not_taken_for_an_empty_one():
    recipe = save_recipe("photos", tokenize={}, pack={}, train={"steps": 1, "model": TINY_MODEL})
    command("pack", recipe)
    command("curate", recipe, "hold_out=0.5")
    changed = nextscale.load_recipe(recipe, ["hold_out=0.5"])
    packs = load_record(changed.storage, "packs/photos-64")
    assert train_config(changed, packs).validation_packs


def test_the_width_of_latent_codes_is_known_without_pytorch():
    script = (
        "import sys; from nextscale.pipelines.stages.pack.write_packs import Latent, code_dim_of; "
        "print(code_dim_of(Latent())); assert 'torch' not in sys.modules"
    )
    printed = subprocess.run([sys.executable, "-c", script], check=True, capture_output=True).stdout
    assert int(printed) == initial_vectors(codebook_of(Latent())).shape[1]


def test_status_does_not_import_pytorch_to_know_the_cost_of_the_trained_model():
    recipe = save_recipe(
        "photos",
        tokenize={},
        pack={"cost_model": "trained"},
        train={"steps": 1, "model": TINY_MODEL},
    )
    command("pack", recipe)
    script = (
        "import sys; from nextscale.tools.commands.cli import main; "
        f"assert main(['status', {recipe!r}]) == 0; assert 'torch' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", script], check=True)

    tokenizer = nextscale.load_recipe(recipe).tokenizer
    assert code_dim_of(tokenizer) == initial_vectors(codebook_of(tokenizer)).shape[1]


@pytest.mark.parametrize(
    ("override", "advice"),
    [
        ("resample={}", "`decide.balance`"),
        ("tokenize.self_correction=0.6", "`tokenize.operator.rate`"),
        ("captions.engine=openai", "`captions.operator.engine`"),
        ("scores.hashes.operators=[siglip]", "`topics` uses SigLIP as `encoder`"),
        ("sources.photos.kind=img2dataset", "`webdataset`"),
        ("decide.rules=[{name: a, keep: aesthetic_score > 4.3}]", "the operator `aesthetics`"),
        ("decide.rules=[{name: a, keep: format = jpeg}]", "`format = 'jpeg'`"),
    ],
)
def test_the_words_of_the_paper_lead_to_our_settings(override, advice):
    assert advice in command("curate", save_recipe("photos"), override, status=2)


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("paper photos", "init images photos --paper --server URL"),
        ("images photos --paper", "add --server"),
        ("texts photos --paper", "is for `init images` and `init videos`"),
    ],
)
def test_init_explains_what_the_paper_needs(arguments, advice):
    assert advice in command("init", *arguments.split(), status=2)


@pytest.mark.usefixtures("siglip2", "sd_vae")
def test_two_commands_turn_images_into_packs_with_the_steps_of_the_paper():
    captions = {
        100: "An astronaut in an orange suit smiles in front of a flag.",
        101: "A tabby cat with green eyes looks past the camera.",
        102: "A cup of coffee stands on a red saucer, with a spoon beside it.",
        103: "A rocket stands between towers on its launch pad at dusk.",
    }
    for width, name in zip(captions, ("astronaut", "chelsea", "coffee", "rocket"), strict=True):
        image = Image.fromarray(getattr(skimage.data, name)())
        Path("small").mkdir(exist_ok=True)
        image.resize((width, 100)).save(f"small/{name}.png")
        Path(f"small/{name}.txt").write_text("This alt text must be replaced.")

    with chat_server(lambda request: (200, completion(captions[width_of_image(request)]))) as url:
        command("init", "images", "small", "--paper", "--server", url)
        command("pack", "images.yaml")

    recipe = nextscale.load_recipe("images.yaml")
    assert recipe.decide.balance is not None
    query = "SELECT width, text FROM captions JOIN results USING (sample_id)"
    rows = select(query, recipe.workspace)
    assert len(rows) >= 3
    assert dict(rows).items() <= captions.items()
    assert select("SELECT DISTINCT pack_set FROM packs", recipe.workspace) == ["images-64"]
    assert train_config(recipe).scale_alpha == 0.9

    # The report shows each caption next to the one that it has replaced.
    page = Path(write_report(recipe)).read_text()
    assert re.search(rf"must be replaced\.</td>\s*<td[^>]*>{captions[101]}", page)


@pytest.mark.nightly
@pytest.mark.usefixtures("siglip2")
def test_the_paper_recipe_for_videos_resamples_topics_and_writes_transitions():
    Path("videos").mkdir()
    Path("videos/bunny.mp4").write_bytes(read_packaged_video(BUNNY))
    with chat_server(
        lambda _: (200, completion("A rabbit leaves its burrow and stretches."))
    ) as url:
        assert "First, change" not in command(
            "init", "videos", "videos", "--paper", "--server", url
        )
        command("curate", "videos.yaml")

    query = "SELECT len(transitions) > 0 FROM captions JOIN results USING (sample_id) WHERE "
    assert select(query + "topic = 'animation' OR topic = 'animal'", "workspace/videos") == [True]


@pytest.mark.parametrize("workspace", ["source=laion/key=1", "version[1]"])
def test_the_path_of_a_workspace_changes_no_column(workspace):
    command("curate", save_recipe("photos"), f"workspace={workspace}")
    assert select("SELECT DISTINCT source FROM results", workspace) == ["photos"]
    with duckdb.connect() as con:
        con.execute(Path(workspace, "catalog.sql").read_text())
        assert con.sql("SELECT min(key) FROM samples").fetchall() == [("0.png",)]
        assert "key" not in con.sql("FROM runs").columns


@pytest.mark.parametrize("name", ["run[1]", "run?", "run*"])
def test_a_workspace_whose_name_looks_like_a_glob_only_shows_its_own_rows(name):
    """DuckDB 2.0 reads the files that a path matches as a glob, even if the path itself exists."""
    recipe = save_recipe("photos")
    command("curate", recipe, f"workspace={name}")
    shutil.copytree(name, "run1")
    Path("run1/runs/other.json").write_text("{}")
    num_runs = len(list(Path(name, "runs").iterdir()))

    assert select("SELECT count(*) FROM samples", name) == [4]
    assert select("SELECT count(*) FROM runs", name) == [num_runs]
    with duckdb.connect() as con:
        con.execute(Path(name, "catalog.sql").read_text())
        assert con.sql("SELECT count(*) FROM samples").fetchall() == [(4,)]
        assert con.sql("SELECT count(*) FROM runs").fetchall() == [(num_runs,)]


def test_an_output_that_deepspeed_would_take_for_a_glob_stops_the_run_with_a_fix_that_works():
    train = {"steps": 1, "model": TINY_MODEL}
    recipe = save_recipe("photos", documents={"level": 128}, tokenize={}, pack={}, train=train)
    assert "cannot resume: set output" in command("pack", recipe, "workspace=run[1]", status=2)
    assert not Path("run[1]/samples").exists()
    command("pack", recipe, "workspace=run[1]", "train.output=model")


def test_a_table_of_the_user_is_only_a_glob_if_no_file_has_its_name():
    command("curate", save_recipe("photos"))
    Path("names[1].csv").write_text("name\nown\n")
    Path("names1.csv").write_text("name\nneighbour\n")
    assert "own" in command("sql", "--table", "t=names[1].csv", "FROM t")
    assert "neighbour" in command("sql", "--table", "t=names?.csv", "FROM t")


def test_analysts_find_the_decisions_if_the_first_tokenization_is_killed(monkeypatch):
    def kill(*_):
        raise SystemExit

    stage = "nextscale.pipelines.stages.extract_codes.extract_codes"
    monkeypatch.setattr(f"{stage}.check_calibration", kill)
    with pytest.raises(SystemExit):
        nextscale.run(save_recipe("photos", tokenize={}, pack={}))
    assert len(duckdb.read_parquet("workspace/decisions/photos")) == 4
