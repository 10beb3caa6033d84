"""`nextscale.open`: its results, what notebooks display, and the example notebook."""

import asyncio
import base64
import io
import logging
import re
from html.parser import HTMLParser
from pathlib import Path

import nbformat
import numpy as np
import pyarrow.parquet as pq
import pytest
from nbclient import NotebookClient
from PIL import Image

import nextscale
from tests.host_state import changes, snapshot
from tests.scenes import HOSTILE, add_photos, curate_scenes

NOTEBOOK = Path(__file__).parents[2] / "examples/first_dataset.ipynb"
WIDE = {"rules": [{"name": "narrow", "keep": "width >= 600"}]}


class Page(HTMLParser):
    """The tags, the images and the text that a browser would find."""

    def __init__(self, html):
        super().__init__()
        self.tags = []
        self.images = []
        self.text = ""
        self.feed(html)

    def handle_starttag(self, tag, attributes):
        self.tags.append(tag)
        if tag == "img":
            data = base64.b64decode(dict(attributes)["src"].partition(",")[2])
            self.images.append(Image.open(io.BytesIO(data)))

    def handle_data(self, data):
        self.text += data


@pytest.fixture(scope="module")
def folder(photos, tmp_path_factory):
    folder = tmp_path_factory.mktemp("dataset")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        add_photos(photos)
        Path("images/broken.jpg").write_bytes(b"not an image")
        curate_scenes(decide=WIDE)
    return folder


@pytest.fixture
def dataset(folder):
    return nextscale.open(folder / "scenes.yaml")


@pytest.fixture
def unconfigured(monkeypatch):
    """The logger as a program finds it. Other tests print as the command line does."""
    logger = logging.getLogger("nextscale")
    level = logger.level
    monkeypatch.setattr(logger, "handlers", [])
    monkeypatch.setattr(logger, "propagate", True)
    logger.setLevel(logging.NOTSET)
    yield logger
    logger.setLevel(level)


def test_the_data_frame_has_the_width_and_status_of_each_file(dataset):
    """The recipe's rule `narrow` rejects images that are less than 600 pixels wide."""
    rows = dataset.df("status != 'failed'")
    widths = [Image.open(io.BytesIO(Path(file).read_bytes())).width for file in rows["location"]]
    assert [*rows["width"]] == widths
    assert [*rows["status"]] == ["kept" if width >= 600 else "rejected" for width in widths]

    # Rows are sorted by key unless `order_by` is given. The widest photo is retina.jpg.
    assert [*rows["key"]] == sorted(rows["key"])
    assert [*dataset.df(order_by="width DESC", limit=1)["key"]] == ["retina.jpg"]

    # SQL queries see the same results.
    counts = dataset.sql("SELECT count(*) AS n FROM results WHERE reason = 'narrow'")
    assert counts["n"][0] == sum(width < 600 for width in widths) > 0


def test_a_dataset_keeps_its_workspace_when_the_current_folder_changes(
    folder, tmp_path, monkeypatch
):
    monkeypatch.chdir(folder)
    dataset = nextscale.open("scenes.yaml")
    monkeypatch.chdir(tmp_path)
    # The folder has eight photos and one rotated copy. The broken file has no preview.
    assert len(Page(dataset.show(limit=20)._repr_html_()).images) == 9
    assert dataset.curate().funnel["kept"] == len(dataset.df("status = 'kept'"))
    assert not list(tmp_path.iterdir())


def test_a_folder_is_not_taken_for_the_built_in_recipe_of_its_name(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("photos").mkdir()
    with pytest.raises(nextscale.ConfigError, match="photos is a folder"):
        nextscale.open("photos")
    assert nextscale.open("photos", {"dataset": "mine"}).recipe.dataset == "mine"


def test_samples_are_displayed_with_their_images(dataset, folder):
    samples = dataset.show(order_by="width DESC")
    assert samples.df().equals(dataset.df(order_by="width DESC"))
    page = Page(samples._repr_html_())
    # The broken file is the only sample without an image.
    assert len(page.images) == len(samples) - 1 == 9
    # The widest image, with 1411 pixels, comes first. Its preview may differ slightly from it.
    with Image.open(folder / "images/retina.jpg") as original:
        expected = np.asarray(original.resize(page.images[0].size), float)
    assert np.abs(page.images[0] - expected).mean() < 5

    # HTML in names and captions is displayed as text.
    for text in ("1411 kept", "rejected: narrow", "failed: probe:", "<b>x&.png", HOSTILE):
        assert text in page.text
    assert "script" not in page.tags
    assert "No sample" in Page(dataset.show("width = 1")._repr_html_()).text

    # Search results have the same columns, and some additional ones.
    matches = dataset.search(folder / "images/rocket.jpg", limit=2)
    # The line after the header shows the best match: the query itself, with the similarity 1.
    assert repr(matches).splitlines()[1].split() == ["1", "kept", "rocket.jpg"]
    assert [*matches.df().columns] == [
        "sample_id",
        "similarity",
        "place",
        *samples.df().columns[1:],
    ]


def test_texts_are_displayed_as_excerpts(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("texts").mkdir()
    Path("texts/a.jsonl").write_text('{"text": "The <i>boats</i> came home with the tide."}\n')
    dataset = nextscale.init("texts", Path("texts"))
    dataset.curate()
    assert "The <i>boats</i> came home" in Page(dataset.show()._repr_html_()).text

    # A second `init` is refused, because the recipe already exists.
    with pytest.raises(nextscale.ConfigError, match=re.escape("call nextscale.open('texts.yaml')")):
        nextscale.init("texts", "texts")


def test_the_report_and_the_dataset_have_short_informative_reprs(dataset, tmp_path):
    report = dataset.report(tmp_path / "report.html")
    assert "narrow" in Path(report).read_text()
    # A notebook shows the report in an iframe.
    assert Page(report._repr_html_()).tags == ["div", "p", "code", "iframe"]
    assert repr(dataset.stats()).startswith("dataset scenes in ")
    assert "rule narrow: width >= 600" in repr(dataset)

    # No repr may flood a notebook cell.
    for value in (dataset, dataset.recipe, dataset.show(), report):
        assert len(repr(value)) < 600


def test_error_messages_name_python_methods_and_arguments(dataset, folder, tmp_path):
    uncurated = nextscale.open(folder / "scenes.yaml", {"workspace": tmp_path})
    # Before curation, each method advises the Python call instead of a shell command.
    for method in (
        uncurated.stats,
        uncurated.df,
        uncurated.show,
        uncurated.report,
        uncurated.export,
        lambda: uncurated.sql("FROM x"),
    ):
        with pytest.raises(nextscale.ConfigError, match=re.escape("call `dataset.curate()`")):
            method()

    # Each mistake is paired with a pattern for its message.
    for mistake, message in (
        (lambda: nextscale.open(folder / "images"), r"is a folder.*nextscale\.init\('images', '/"),
        (lambda: dataset.df("widht > 1"), "did you mean `width`"),
        (lambda: dataset.show(order_by="widht"), "widht"),
        (lambda: dataset.sql("FROM result"), "results"),
        (lambda: dataset.search("a cat", limit=0), "`limit` is 0"),
        (lambda: dataset.export(by_size=True), "`by_size` needs"),
        (lambda: dataset.with_rules("wide:"), "choose one of narrow"),
    ):
        with pytest.raises(nextscale.ConfigError, match=message):
            mistake()


@pytest.mark.integration
def test_the_api_works_in_an_event_loop_without_changing_the_host_process(
    folder, tmp_path, unconfigured, capsys
):
    dataset = nextscale.open(folder / "scenes.yaml", {"workspace": tmp_path})
    strict = dataset.with_rules("narrow: width > 1000")

    async def cell():
        # Progress is printed, although the program has not configured logging.
        dataset.curate()
        assert "scores/mine/embeddings" in "".join(capsys.readouterr())

        # The stricter rule has not been applied yet, which gives a warning.
        strict.df()
        assert re.search(r"changed .*dataset\.curate\(\)", "".join(capsys.readouterr()))

        # A higher log level silences the run. Only retina.jpg is wider than 1000 pixels.
        unconfigured.setLevel(logging.ERROR)
        assert strict.curate().funnel["kept"] == 1
        assert capsys.readouterr() == ("", "")
        unconfigured.setLevel(logging.NOTSET)
        return strict.export("parquet")

    # Jupyter also runs each cell inside an event loop.
    host_state = snapshot()
    export = asyncio.run(cell())
    assert not changes(host_state)
    assert pq.read_table(f"{export.path}/data").num_rows == 1
    assert [*strict.df("status = 'kept'")["key"]] == ["retina.jpg"]


@pytest.mark.nightly
@pytest.mark.usefixtures("siglip2", "sd_vae")
def test_the_example_notebook_runs_and_shows_the_expected_results(tmp_path):
    notebook = nbformat.read(NOTEBOOK, as_version=4)
    cells = [cell for cell in notebook.cells if cell.cell_type == "code"]
    assert not any(cell.outputs for cell in cells)
    NotebookClient(notebook, timeout=800, resources={"metadata": {"path": tmp_path}}).execute()
    nbformat.write(notebook, tmp_path / "executed.ipynb")

    # The notebook prints its progress, and no warnings. Only tqdm asks for ipywidgets, and so does
    # Ray when it is imported, which depends on the machine's speed.
    streams = [out for cell in cells for out in cell.outputs if out.output_type == "stream"]
    errors = [out.text for out in streams if out.name == "stderr"]
    assert not [text for text in errors if "ipywidgets" not in text]
    assert any("/models" in out.text for out in streams)

    # This returns the last output of the first cell that contains `code`.
    def shown(code, kind="text/html"):
        return next(cell for cell in cells if code in cell.source).outputs[-1].data[kind]

    rejected = Page(shown("status != 'kept'")).text
    for reason, key in (("small", "page.png"), ("duplicate", "rocket"), ("shaken", "clock_motion")):
        assert re.search(rf"rejected: {reason}\s+{key}", rejected)
    assert shown("dataset.search", "text/plain").splitlines()[1].endswith("coffee.png")

    # Inspect the dataset that the notebook has left behind.
    dataset = nextscale.open(tmp_path / "photos.yaml")
    kept = dataset.df("status = 'kept'")
    low_aesthetic = dataset.df("reason = 'aesthetic'")
    # The notebook raises the recipe's threshold for `aesthetic` from 3.9 to 5.
    assert kept["aesthetic"].min() > 5 >= low_aesthetic["aesthetic"].max() > 3.9
    assert "coffee.png" in {*low_aesthetic["key"]}
    [exported] = tmp_path.glob("workspace/photos/exports/*/data")
    assert pq.read_table(exported).num_rows == len(kept) >= 4
    assert f" {len(kept)} documents" in shown("open_packs", "text/plain")
