"""The report: its sections show what the tables contain, and data cannot inject HTML."""

import base64
import io
import shutil
from collections.abc import Callable
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote

import pytest
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.tables.records import TableRecord, load_record, save_record
from nextscale.infra.video.process import VideoProcess
from nextscale.pipelines.decisions.duplicates.find import Duplicates
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.decisions.settings import Decide
from nextscale.pipelines.decisions.snapshot import decided
from nextscale.pipelines.recipes.images import Captions
from nextscale.pipelines.recipes.load import build_recipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.run import curate
from nextscale.pipelines.summary import funnel
from nextscale.pipelines.summary.subset import Subset
from nextscale.tools.reports import report as reporting
from nextscale.tools.reports.report import funnel_bars, write_report
from tests.chat_server import chat_server, completion
from tests.pipelines.projects import save_image
from tests.pipelines.small_tables import make_recipe, png, write_table

VOID = {"meta", "img"}


class Page(HTMLParser):
    """Tags, attributes and texts of a page; raises where tags do not nest."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self.open: list[str] = []
        self.texts: list[str] = []
        self.feed(text)
        self.close()
        assert not self.open

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, dict(attrs)))
        if tag not in VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append((tag, dict(attrs)))

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag

    def handle_data(self, data: str) -> None:
        if data.strip():
            self.texts.append(" ".join(data.split()))

    def all(self, tag: str) -> list[dict[str, str | None]]:
        return [attributes for name, attributes in self.tags if name == tag]


@pytest.fixture(scope="module")
def report(curated_once: Recipe, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The file of a report, with its other pages in the same folder."""
    folder = tmp_path_factory.mktemp("report")
    return Path(write_report(curated_once, str(folder / "report.html")))


@pytest.fixture(scope="module")
def plain_once(tmp_path_factory: pytest.TempPathFactory) -> Recipe:
    """Five curated patterns without rules, whose report takes little time. Do not write here."""
    folder = tmp_path_factory.mktemp("patterns")
    for seed in range(5):
        save_image(folder / f"{seed}.jpg", seed, 256, f"A pattern with the number {seed}.")
    recipe = build_recipe(
        {
            "dataset": "mixed",
            "workspace": str(tmp_path_factory.mktemp("plain") / "workspace"),
            "sources": [{"name": "some", "kind": "folder", "path": str(folder)}],
            "scores": [{"name": "heuristics", "operators": ["clarity"]}],
            "decide": {"rules": []},
        }
    )
    curate(recipe)
    return recipe


@pytest.fixture
def plain(plain_once: Recipe, tmp_path: Path) -> Recipe:
    """A copy of `plain_once` that may be changed."""
    shutil.copytree(plain_once.workspace, tmp_path / "workspace")
    return replace(plain_once, workspace=str(tmp_path / "workspace"))


def test_data_cannot_inject_html(report: Path) -> None:
    """Captions, credits and file names of this dataset contain scripts and other HTML."""
    text = report.read_text(encoding="utf-8")
    page = Page(text)
    assert page.all("script") == []
    # No tag has an event handler such as `onerror`.
    assert all(not name.startswith("on") for _, attributes in page.tags for name in attributes)
    assert "<script" not in text
    # This control character would reverse the direction of the text.
    assert "\u202e" not in text
    assert len(text) < 3_000_000  # One caption alone has a million characters.

    # The page has a content security policy, and loads nothing external.
    [policy] = [m["content"] for m in page.all("meta") if "http-equiv" in m]
    assert policy is not None
    assert policy.startswith("default-src 'none'")
    uris = {attributes.get(name) for _, attributes in page.tags for name in ("src", "href")}
    assert all(uri.startswith(("data:image/jpeg;base64,", "#")) for uri in uris if uri)
    assert "url(" not in text
    assert "@import" not in text


def test_the_report_shows_thumbnails_for_every_status_and_reason(report: Path) -> None:
    page = Page(report.read_text(encoding="utf-8"))
    images = page.all("img")
    assert len(images) >= 10
    for image in images:
        uri = image["src"]
        assert uri is not None
        data = base64.b64decode(uri.partition(",")[2])
        # The longer side of a thumbnail has at most 160 pixels (`THUMBNAIL`).
        assert max(Image.open(io.BytesIO(data)).size) <= 160

    for heading in (
        "kept",
        "rejected: small",
        "rejected: best",
        "not packed: documents:too_small_for_level",
    ):
        assert heading in page.texts
    # The rule `small` has a threshold of 128 pixels.
    for heading in ("Nearest to 128: pass", "Nearest to 128: fail"):
        assert heading in page.texts

    # Captions and credits appear as plain text, even if they contain HTML.
    assert "A cup of coffee on a saucer with a spoon." in page.texts
    assert "</figcaption><script>alert(3)</script>, CC0" in page.texts


def test_the_report_shows_thresholds_failures_and_topics(report: Path) -> None:
    page = Page(report.read_text(encoding="utf-8"))
    assert "least(width, height) >= 128" in page.texts
    assert "top 0.8 by clarity" in page.texts
    threshold_lines = [a for name, a in page.tags if name == "line" and a.get("class") == "cut"]
    # The rules `small` and `best` have one threshold each, and `blurred` has three.
    assert len(threshold_lines) == 5

    # The first four words are types of failures, and the formats are the topics.
    for word in ("bad_sidecar", "truncated", "unknown_format", "no_caption", "PNG", "JPEG"):
        assert word in page.texts
    # The page does not warn about outdated decisions.
    assert not any("changed since" in text for text in page.texts)


def test_the_same_tables_give_the_same_page(
    curated_once: Recipe, report: Path, tmp_path: Path
) -> None:
    second_report = write_report(curated_once, str(tmp_path / "report.html"))
    assert Path(second_report).read_bytes() == report.read_bytes()


@pytest.mark.integration
def test_reports_in_one_folder_each_link_to_their_own_filmstrip(
    plain: Recipe, write_frames: Callable[..., TableRecord], tmp_path: Path
) -> None:
    write_frames(plain, ["object", "static"], {})
    # The first name has no suffix, and the second has characters that a URL must escape.
    for name in ("b", "100% #1?.html"):
        page = Page(Path(write_report(plain, str(tmp_path / name))).read_text(encoding="utf-8"))
        [link] = [a["href"] for a in page.all("a") if "filmstrip" in (a["href"] or "")]
        assert link is not None
        assert (tmp_path / unquote(link)).exists()
        assert not {"#", "?"} & set(link)
    pages = sorted(path.name for path in tmp_path.glob("*-filmstrip.html"))
    assert pages == ["100% #1?-filmstrip.html", "b-filmstrip.html"]


def test_rules_on_captions_and_duplicates_are_shown(
    curated: Recipe, curate_here: Callable[[Recipe], None]
) -> None:
    rule = Rule(name="short", keep="length(text) < 26")
    recipe = replace(
        curated,
        decide=Decide(),
        captions=Captions(rules=(rule,)),
        duplicates=Duplicates(memory_gb=0.5, perceptual=None),
    )
    curate_here(recipe)
    storage = recipe.storage
    with catalog.connect(storage) as con:
        reasons = dict(con.execute("SELECT key, reason FROM results").fetchall())
        snapshot = decided(storage, recipe.dataset, recipe.sources)
        sections = reporting._sections(
            con, con, Subset(storage, storage), recipe, snapshot, VideoProcess()
        )

    # Samples with long captions are on the sheet of the rule, and not on that of kept samples.
    sheets = {
        sheet.name: (sheet.total, [preview.key for preview in sheet.previews])
        for sheet in sections["sheets"]
    }
    rejected_keys = {key for key, reason in reasons.items() if reason == "short"}
    assert "coffee.png" in rejected_keys
    total, keys = sheets["rejected: short"]
    assert (total, set(keys)) == (len(rejected_keys), rejected_keys)
    too_small_keys = sheets["not packed: documents:too_small_for_level"][1]
    assert not rejected_keys & set(sheets["kept"][1])
    assert set(too_small_keys) <= set(sheets["kept"][1])
    # The dataset is so small that the sheet shows all kept samples.
    assert sheets["kept"][0] == len(sheets["kept"][1])

    # Each group of exact duplicates is a pair, so it has one copy.
    [exact] = sections["duplicates"]
    record = load_record(storage, "duplicates/mixed/exact")
    assert record is not None
    assert (exact.kind, exact.num_rows, exact.num_copies) == (
        "exact",
        record.num_rows,
        exact.num_groups,
    )
    pairs = [{preview.key for preview in previews} for _, previews in exact.largest]
    assert {"coffee.png", "no caption.png"} in pairs

    # The page also reports comparisons that were skipped.
    # The metadata `crowded` is the number of skipped comparisons.
    save_record(storage, replace(record, metadata=record.metadata | {"crowded": 17}))
    page = Page(Path(write_report(recipe)).read_text(encoding="utf-8"))
    assert "Duplicates" in page.texts
    assert f"{exact.num_rows} compared, {exact.num_groups} groups" in " ".join(page.texts)
    assert any(text.startswith("17 comparisons") for text in page.texts)


def test_the_report_has_sections_on_tokens_and_packs(
    plain: Recipe, write_tokens: Callable[[Recipe], None]
) -> None:
    write_tokens(plain)
    page = Page(Path(write_report(plain)).read_text(encoding="utf-8"))
    for word in ("tokens/mixed-256", "tokens per document", "text_too_long", "Packs"):
        assert word in page.texts
    # The packs of `write_tokens` have about 4,000 of 5,000 tokens, which is 80%.
    for word in ("1 over_token_cap", "80.0%", "fixed_compute", "cost per pack / budget"):
        assert word in page.texts


def test_the_report_warns_about_outdated_decisions(
    plain: Recipe, outdate_scores: Callable[[Recipe], None]
) -> None:
    outdate_scores(plain)
    page = Path(write_report(plain)).read_text(encoding="utf-8")
    assert "have changed since these decisions" in page


def test_the_report_needs_no_rules_but_the_sources_of_its_decisions(plain: Recipe) -> None:
    text = Path(write_report(plain)).read_text(encoding="utf-8")
    assert "Rules and thresholds" not in text
    renamed_source_recipe = replace(plain, sources=(replace(plain.sources[0], name="else"),))
    with pytest.raises(ConfigError, match="but not from a source of this recipe"):
        write_report(renamed_source_recipe)


@pytest.mark.integration
def test_a_missing_image_is_reported_also_in_a_workspace_on_s3(
    recipe: Recipe, curate_here: Callable[[Recipe], None], photos: Path, tmp_path: Path, s3: str
) -> None:
    folder = tmp_path / "photos"
    folder.mkdir()
    for name in ("chelsea.png", "coffee.png"):
        (folder / name).write_bytes((photos / name).read_bytes())
    recipe = replace(recipe, sources=(replace(recipe.sources[0], path=str(folder)),))
    curate_here(recipe)
    (folder / "coffee.png").unlink()
    page = Page(Path(write_report(recipe)).read_text(encoding="utf-8"))
    assert "load:missing" in page.texts

    # A copy of the workspace on S3 gives a report with the same images.
    s3_recipe = replace(recipe, workspace=f"{s3}/workspace")
    s3_recipe.storage.fs.put(recipe.workspace, s3_recipe.workspace, recursive=True)
    s3_recipe.storage.remove("report-mixed.html")
    assert write_report(s3_recipe) == f"{s3}/workspace/report-mixed.html"
    s3_page = Page(s3_recipe.storage.read("report-mixed.html").decode())
    assert s3_page.all("img") == page.all("img") != []


def test_the_funnel_draws_each_loss_at_the_end_of_the_remaining_samples() -> None:
    steps = [("seen", 10), ("failed a:b", 1), ("rejected x", 4), ("kept", 5), ("documents", 5)]
    steps += [("tokens t", 1_000), ("packs t", 2)]
    bars = funnel_bars(steps)
    # Start and width are percentages of the 10 seen samples. Tokens and packs have no bar.
    assert [(bar.kind, bar.name, bar.start, bar.width) for bar in bars] == [
        ("seen", "", 0, 100),
        ("failed", "a:b", 90, 10),
        ("rejected", "x", 50, 40),
        ("kept", "", 0, 50),
        ("documents", "", 0, 50),
    ]


def test_an_empty_dataset_has_a_funnel() -> None:
    assert funnel_bars([("seen", 0), ("kept", 0)])[0].width == 0


def test_the_page_counts_what_the_funnel_counts(curated_once: Recipe, report: Path) -> None:
    text = report.read_text(encoding="utf-8")
    num_seen = dict(funnel.funnel(curated_once.storage, curated_once.dataset))["seen"]
    assert f"of {num_seen} samples pass the rules" in text


@pytest.mark.integration
def test_clips_have_a_page_of_filmstrips(
    plain: Recipe, report: Path, write_frames: Callable[..., TableRecord]
) -> None:
    # A dataset without frames has no filmstrips.
    assert "Filmstrips" not in report.read_text(encoding="utf-8")
    assert not report.with_name("report-filmstrip.html").exists()

    # With a table of frames, the report links to the filmstrips, and both show its failure.
    [(kept_id,)] = (
        catalog.connect(plain.storage)
        .sql("SELECT min(sample_id) FROM decisions WHERE status = 'kept'")
        .fetchall()
    )
    size_error = {"stage": "frames", "type": "too_small_for_level", "message": "8x8"}
    probe_error = {"stage": "probe", "type": "endless", "message": "it has no end"}
    write_frames(plain, ["object", "static"], {kept_id: probe_error})
    page = Page(Path(write_report(plain)).read_text(encoding="utf-8"))
    assert {"report-mixed-filmstrip.html"} <= {link.get("href") for link in page.all("a")}
    assert "endless" in page.texts
    strips = (Path(plain.workspace) / "report-mixed-filmstrip.html").read_text(encoding="utf-8")
    assert "<script" not in strips
    assert "endless" in strips

    # Without documents, the reasons for samples that are not packed come from the frames.
    plain.storage.remove("documents/mixed")
    write_frames(plain, ["object", "static"], {kept_id: size_error})
    page = Page(Path(write_report(plain)).read_text(encoding="utf-8"))
    assert "not packed: frames:too_small_for_level" in page.texts


@pytest.mark.parametrize("given", ["A pattern of squares.", None])
def test_a_refused_caption_is_marked_also_if_the_given_one_replaces_it(
    tmp_path, monkeypatch, given
):
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    write_table("a.parquet", [{"image": png(n), "caption": given, "n": n} for n in range(2)])
    answers = ["Many small coloured squares form a grid.", "I am sorry, I cannot see any image."]

    def respond(request):
        prompt = request["messages"][-1]["content"][-1]["text"]
        return 200, completion(answers[prompt.endswith("1")])

    with chat_server(respond) as url:
        operator = {"engine": "openai", "base_url": url, "model": "m", "prompt": "See {metadata.n}"}
        recipe = make_recipe("image", {"kind": "parquet"}, captions={"operator": operator})
        curate(recipe)
    page = Path(write_report(recipe)).read_text()
    assert f'<td class="data">{answers[0]}</td>' in page
    assert f'<b class="refused">refused: refusal</b> {answers[1]}' in page
