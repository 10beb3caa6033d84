"""Tiny checkpoints against the pipeline of transformers, and models that cannot be used."""

import pickle
import shutil
from pathlib import Path
from typing import Any

import huggingface_hub.constants
import pyarrow as pa
import pytest
import torch
import transformers
from PIL import Image

from nextscale.infra.config import build
from nextscale.infra.image.pixels import Pixels, decode, to_struct
from nextscale.infra.schema import ERROR
from nextscale.infra.tables.records import describe
from nextscale.operators.image.image_classifier import ImageClassifier

CLASSES = ("drawing", "hentai", "neutral", "porn", "sexy")
LABELS = {"id2label": dict(enumerate(CLASSES)), "label2id": {c: i for i, c in enumerate(CLASSES)}}
COLUMNS: dict[str, str | tuple[str, ...]] = {"nsfw": ("porn", "hentai"), "nsfw_sexy": "sexy"}
CHECKPOINTS = ("vit", "resnet", "multi_label")


@pytest.fixture(scope="module")
def checkpoints(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("checkpoints")
    torch.manual_seed(0)
    sizes: dict[str, Any] = {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    sizes |= {"intermediate_size": 64, "image_size": 48, "patch_size": 16}
    vit = transformers.ViTImageProcessor(size={"height": 48, "width": 48})
    crop = transformers.ConvNextImageProcessor(size={"shortest_edge": 64}, crop_pct=0.875)
    for name, processor in (("vit", vit), ("resnet", crop), ("multi_label", vit)):
        if name == "resnet":
            widths = {"embedding_size": 8, "hidden_sizes": [8, 16], "depths": [1, 1]}
            config = transformers.ResNetConfig(**widths, layer_type="basic", **LABELS)
        else:
            config = transformers.ViTConfig(**sizes, **LABELS)
        if name == "multi_label":
            config.problem_type = "multi_label_classification"
        network = transformers.AutoModelForImageClassification.from_config(config)
        for parameter in network.classifier.parameters():
            torch.nn.init.normal_(parameter, std=0.5)  # so that probabilities differ
        network.save_pretrained(folder / name)
        processor.save_pretrained(folder / name)
    return folder


@pytest.fixture(scope="module")
def images(photos: Path) -> list[Pixels]:
    return [decode(path.read_bytes(), 256).rgb for path in sorted(photos.glob("*.[jp][pn]g"))]


def table(images: list[Pixels | None]) -> pa.Table:
    return pa.table({"image": to_struct(images), "error": pa.nulls(len(images), ERROR.type)})


@pytest.mark.parametrize("name", CHECKPOINTS)
def test_probabilities_match_the_transformers_pipeline(
    checkpoints: Path, images: list[Pixels], name: str
) -> None:
    model = str(checkpoints / name)
    classifier = ImageClassifier(model, {f"is_{c}": c for c in CLASSES} | COLUMNS, batch_rows=3)
    rows = classifier(table([*images])).to_pylist()
    pipeline = transformers.pipeline("image-classification", model=model)
    # A column of several classes has their sum, or their maximum if classes are not exclusive.
    combine = max if name == "multi_label" else sum
    for row, rgb in zip(rows, images, strict=True):
        expected = {answer["label"]: answer["score"] for answer in pipeline(Image.fromarray(rgb))}
        assert {c: row[f"is_{c}"] for c in CLASSES} == pytest.approx(expected, abs=1e-5)
        combined = combine([expected["porn"], expected["hentai"]])
        assert row["nsfw"] == pytest.approx(combined, abs=1e-5)
        assert row["nsfw_sexy"] == row["is_sexy"]
    # The comparison would prove little if all images had the same probabilities.
    assert len({round(row["is_neutral"], 3) for row in rows}) > 1


def test_a_row_does_not_depend_on_its_batch(checkpoints: Path, images: list[Pixels]) -> None:
    classifier = ImageClassifier(str(checkpoints / "vit"), COLUMNS, batch_rows=4)
    together = classifier(table([*images])).select([*COLUMNS])
    for i, rgb in enumerate(images):
        assert classifier(table([rgb])).select([*COLUMNS]).equals(together.slice(i, 1))


def test_failed_rows_are_null_and_do_not_load_the_model(images: list[Pixels]) -> None:
    classifier = ImageClassifier("does/not/exist", COLUMNS)
    assert classifier(table([])).column_names == ["image", "error", "nsfw", "nsfw_sexy"]
    failed = {"stage": "probe", "type": "empty", "message": ""}
    batch = table([images[0], None])
    batch = classifier(batch.set_column(1, ERROR, pa.array([failed, None], ERROR.type)))
    for field in classifier.writes:
        assert batch[field.name].to_pylist() == [None, None]
        assert batch.schema.field(field.name).equals(field, check_metadata=True)


def test_the_identity_depends_on_the_model_files_and_not_on_their_path(
    checkpoints: Path, tmp_path: Path
) -> None:
    classifier = ImageClassifier(str(checkpoints / "vit"), COLUMNS)
    shutil.copytree(checkpoints / "vit", tmp_path / "copy")
    copy = ImageClassifier(str(tmp_path / "copy"), COLUMNS)
    assert describe(copy) == describe(classifier) == describe(pickle.loads(pickle.dumps(copy)))

    # Even an appended newline in a model file changes the identity.
    with (tmp_path / "copy/preprocessor_config.json").open("a") as file:
        file.write("\n")
    assert ImageClassifier(copy.model, COLUMNS).identity != classifier.identity


def test_a_hub_id_is_found_in_the_local_cache(
    checkpoints: Path, images: list[Pixels], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Build the folder layout of the Hugging Face cache for the repository lab/nsfw.
    commit = "0123456789abcdef0123456789abcdef01234567"
    repository = tmp_path / "models--lab--nsfw"
    shutil.copytree(checkpoints / "vit", repository / "snapshots" / commit)
    (repository / "refs").mkdir()
    (repository / "refs/main").write_text(commit)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    local = ImageClassifier(str(checkpoints / "vit"), COLUMNS)
    for revision in (None, "main", commit):
        remote = ImageClassifier("lab/nsfw", COLUMNS, revision=revision)
        assert remote.identity == f"lab/nsfw@{commit}"
        assert remote(table([images[0]])).equals(local(table([images[0]])))
    with pytest.raises(ValueError, match="cannot download the model lab/gone"):
        describe(ImageClassifier("lab/gone", COLUMNS))


def test_recipes_map_columns_to_a_class_or_to_several() -> None:
    tree = {"model": "lab/nsfw", "columns": {"nsfw": ["porn", "hentai"], "nsfw_sexy": "sexy"}}
    classifier = build(ImageClassifier, tree)
    assert classifier.columns == COLUMNS
    assert classifier.writes.names == ["nsfw", "nsfw_sexy"]


def test_unusable_models_are_rejected_with_the_reason(
    checkpoints: Path, images: list[Pixels], tmp_path: Path
) -> None:
    with pytest.raises(
        ValueError, match=r"not have the class 'nude'.*: drawing, hentai, neutral, porn, sexy$"
    ):
        ImageClassifier(str(checkpoints / "vit"), {"nsfw": ("porn", "nude")}).prepare()
    with pytest.raises(ValueError, match="neither a folder nor a hub id"):
        describe(ImageClassifier(str(tmp_path / "gone"), COLUMNS))

    # This model has its weights only under the name of a pickle file.
    shutil.copytree(checkpoints / "vit", tmp_path / "pickled")
    (tmp_path / "pickled/model.safetensors").rename(tmp_path / "pickled/pytorch_model.bin")
    with pytest.raises(ValueError, match="pickled' has no safetensors weights"):
        ImageClassifier(str(tmp_path / "pickled"), COLUMNS).prepare()

    # This model has the configuration of a classifier, but no weights for its head.
    backbone = transformers.ViTModel.from_pretrained(checkpoints / "vit")
    shutil.copytree(checkpoints / "vit", tmp_path / "backbone")
    backbone.save_pretrained(tmp_path / "backbone")
    config = tmp_path / "backbone/config.json"
    config.write_text((checkpoints / "vit/config.json").read_text())
    with pytest.raises(ValueError, match=r"has no weights for classifier\.bias"):
        ImageClassifier(str(tmp_path / "backbone"), COLUMNS).prepare()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"model": ""}, "`model` is empty"),
        ({"columns": {}}, "`columns` is empty"),
        ({"columns": {"nsfw": ()}}, "cannot write"),
        ({"columns": {"is nsfw": "porn"}}, "cannot write 'porn' to 'is nsfw'"),
        ({"batch_rows": 0}, "batch_rows is 0"),
    ],
)
def test_invalid_settings_are_rejected(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        ImageClassifier(**{"model": "lab/nsfw", "columns": COLUMNS} | settings)
