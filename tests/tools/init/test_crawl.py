"""`nextscale init` recognises crawls, and writes rules and a level that suit them."""

import json
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml
from PIL import Image, ImageOps

import nextscale
from nextscale.infra.errors import ConfigError
from nextscale.pipelines.checks.columns import check_rules
from nextscale.tests.chat_server import chat_server, completion
from nextscale.tools.init import init
from tests.operators.image.altered_images import make_advert, make_icon_sheet, make_placeholder

URL = "https://example.org/a.jpg"


@pytest.fixture(autouse=True)
def data(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # These two would contact Hugging Face, and load the models.
    monkeypatch.setattr(init, "pin_models", lambda text: text)
    monkeypatch.setattr(init, "check", lambda *_, **__: None)
    Path("data").mkdir()


def save(name, image, caption="A picture of a place.", **metadata):
    image.convert("RGB").save(f"data/{name}.jpg", quality=95)
    Path(f"data/{name}.json").write_text(json.dumps({"caption": caption, **metadata}))


def download(name, image, resize, caption="A picture of a place.", url=URL):
    """Save an image with the metadata of img2dataset, after passing it to ``resize``."""
    sizes = {"original_width": image.width, "original_height": image.height}
    save(name, resize(image), caption, url=url, status="success", **sizes)


def pad(side):
    return lambda image: ImageOps.pad(image, (side, side), color="white")


def create(**options):
    path, notes = init.create_recipe("images", "data", **options)
    recipe = nextscale.load_recipe(path)
    check_rules(recipe)
    return recipe, "\n".join(notes)


def rule_names(recipe):
    return {rule.name for rule in recipe.decide.rules}


@pytest.mark.parametrize(
    ("metadata", "crawl", "evidence"),
    [
        ({"status": "success", "original_width": 300}, None, "img2dataset has written"),
        ({"page_url": URL, "URL": URL}, None, "the column `URL` has URLs"),
        ({"url": URL, "img_url": URL}, None, "the column `img_url` has URLs"),
        ({}, True, "stricter rules"),
        ({"url": URL}, False, None),
        ({"url": "a.jpg", "license_url": URL}, None, None),
    ],
)
def test_a_crawl_is_recognised_unless_an_option_decides(metadata, crawl, evidence):
    save("0", Image.new("RGB", (300, 300)), **metadata)
    recipe, notes = create(crawl=crawl)
    if evidence:
        assert evidence in notes
        assert rule_names(recipe) >= {"advert", "useless_caption"}
    else:
        assert "crawl" not in notes
        assert rule_names(recipe) >= {"shaken", "wrong_caption"}
        assert "advert" not in rule_names(recipe)


def test_the_rule_for_agencies_reads_the_urls_of_a_table_of_downloads(monkeypatch):
    monkeypatch.setattr(init, "enable_safety", lambda text, **_: (text, ""))
    pq.write_table(
        pa.table({"uid": ["a", "b"], "url": [URL, f"{URL}?2"], "caption": ["A cup."] * 2}),
        "data/links.parquet",
    )
    recipe, notes = create()
    assert "the images are URLs" in notes
    assert "uncomment `key_column`" in notes
    [rule] = [rule for rule in recipe.decide.rules if rule.name == "stock_agency"]
    assert "coalesce(metadata ->> 'download_url', key)" in rule.keep


@pytest.mark.parametrize(("crawl", "engine"), [(False, "transformers"), (True, "given")])
def test_rewritten_captions_count_towards_the_limit_of_the_local_model(monkeypatch, crawl, engine):
    monkeypatch.setattr(init, "MAX_WRITTEN", 2)
    for number in range(10):
        save(str(number), Image.new("RGB", (300, 300)), "A cup." if number else None)
    recipe, _ = create(crawl=crawl)
    assert recipe.captions.operator.engine == engine


def test_only_images_have_rules_for_crawls():
    with pytest.raises(ConfigError, match="--crawl is for `init images`"):
        init.create_recipe("texts", "data", crawl=True)


@pytest.mark.parametrize(
    ("resize", "level"),
    [
        (pad(256), 128),  # This is img2dataset's default.
        (pad(128), 64),
        (pad(384), 256),
        (lambda image: ImageOps.fit(image, (256, 256)), 256),
        (lambda image: image, 256),
    ],
)
def test_the_level_suits_the_pixels_that_img2dataset_has_stored(photos, resize, level):
    photo = Image.open(photos / "coffee.png")
    download("large", photo, resize)
    # Thumbnails are rejected, and do not lower the level.
    for number in range(3):
        download(f"thumbnail{number}", photo.resize((90, 60)), resize)
    recipe, notes = create()
    assert (recipe.documents.level, recipe.tokenize.operator.level) == (level, level)
    assert ("resize_mode=keep_ratio" in notes) == (level < 256)


def test_a_photograph_whose_padding_stays_is_rejected(photos, curate_here, monkeypatch):
    # A white margin makes the padding look like a frame, which is not cropped.
    framed = ImageOps.expand(Image.open(photos / "coffee.png"), 20, "white")
    download("padded", framed, pad(256))
    download("framed", ImageOps.flip(framed), lambda image: image)
    monkeypatch.setattr(init, "has_extra", lambda _: False)  # The rule needs no model.
    recipe, _ = create(offline=True)
    curate_here(recipe)
    reasons = dict(nextscale.connect(recipe).sql("SELECT key, reason FROM results").fetchall())
    assert reasons == {"padded.jpg": "padded", "framed.jpg": None}


def test_padding_lowers_the_level_also_without_metadata(photos):
    photo = Image.open(photos / "coffee.png")
    save("padded", pad(256)(photo))
    save("square", ImageOps.fit(photo, (256, 256)))
    recipe, _ = create(crawl=True)
    assert recipe.level == 128


@pytest.mark.parametrize("options", [{"offline": True}, {"captions": True}, {"captions": False}])
def test_all_variants_of_the_recipe_for_crawls_are_valid(options):
    save("0", Image.new("RGB", (300, 300)), url=URL)
    save("1", Image.new("RGB", (300, 300)), None, url=URL)
    recipe, _ = create(**options)
    assert ("useless_caption" in rule_names(recipe)) == (options == {"captions": False})
    assert not recipe.documents.allow_no_text


@pytest.mark.nightly
def test_the_default_output_of_img2dataset_is_cleaned_and_recaptioned(siglip2, photos, curate_here):
    cup, cat, rocket = (
        Image.open(photos / name) for name in ("coffee.png", "chelsea.png", "rocket.jpg")
    )
    download("cup", cup, pad(256), "A cup of espresso on a red saucer")
    download("cat", cat, pad(256), "About us")
    download("stock", rocket, pad(256), "A rocket", "https://thumbs.dreamstime.com/b/1.jpg")
    blog = "https://example.org/from/alamy.com/1.jpg"  # Only the host counts.
    download("china", Image.open(photos / "china.jpg"), pad(256), "A pagoda by a lake", blog)
    download("tiny", Image.open(photos / "astronaut.png").resize((96, 96)), pad(256))
    download("advert", make_advert(Image.open(photos / "flower.jpg")), pad(256), "Summer sale")
    download("icons", make_icon_sheet(), pad(256), "A set of line icons")
    download("notice", make_placeholder(), pad(256), "A red handbag")
    create()
    # The tests do not download the classifier of the rule `unsafe`.
    tree = yaml.safe_load(Path("images.yaml").read_text())
    tree["scores"] = [group for group in tree["scores"] if group["name"] != "safety"]
    rules = tree["decide"]["rules"]
    tree["decide"]["rules"] = [rule for rule in rules if rule["name"] != "unsafe"]
    Path("images.yaml").write_text(yaml.safe_dump(tree, sort_keys=False))

    def outcomes(changes):
        recipe = nextscale.load_recipe("images.yaml", {"encoder.model": siglip2} | changes)
        curate_here(recipe)
        query = "SELECT key[:-5], coalesce(reason, caption) FROM results"
        return dict(nextscale.connect(recipe).sql(query).fetchall())

    expected = {
        "cup": "A cup of espresso on a red saucer",
        "china": "A pagoda by a lake",
        "cat": "useless_caption",
        "stock": "stock_agency",
        "tiny": "small",
        "advert": "advert",
        "icons": "icon_sheet",
        "notice": "placeholder",
    }
    assert outcomes({}) == expected

    # Naming a model is enough to keep the cat, and only its caption is requested.
    requests = []
    with chat_server(
        lambda body: requests.append(body) or (200, completion("A tabby cat."))
    ) as url:
        model = {"engine": "openai", "base_url": url, "model": "seer"}
        assert outcomes({"captions.operator": model}) == expected | {"cat": "A tabby cat."}
    assert len(requests) == 1
