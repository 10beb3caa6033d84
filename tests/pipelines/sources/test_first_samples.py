"""The check of the first samples before a run."""

import io
import tarfile
from dataclasses import replace

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.operators.image.clarity import Clarity
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.vlm.caption import Caption
from nextscale.pipelines.checks.inputs import reads_given_captions
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.recipes.images import Captions, ImageDocuments, ImageRecipe
from nextscale.pipelines.recipes.sections import ScoreGroup
from nextscale.pipelines.sources import first_samples as sources
from nextscale.pipelines.sources.first_samples import check_samples
from nextscale.pipelines.sources.index import index_phase
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.source import Source


def test_a_source_is_rejected_if_its_first_samples_lack_captions(
    put, workspace, jpegs, monkeypatch
):
    storage = Storage(str(workspace))
    source = Source(name="s", kind="folder", path=put({f"{i}.jpg": jpegs[0] for i in range(9)}))
    with pytest.raises(ConfigError, match=r"the first 9 samples have no caption: add a column"):
        check_samples(storage, source, list_source(source), needs_captions=True)

    # If the metadata has a text field, the message suggests it.
    put({"5.json": b'{"title": "A palace.", "n": 1}'})
    with pytest.raises(
        ConfigError, match="set `caption_column` to one of title, or set `documents"
    ):
        check_samples(storage, source, list_source(source), needs_captions=True)

    # One caption is enough, but only if it is among the checked samples.
    put({"6.txt": b"A palace."})
    check_samples(storage, source, list_source(source), needs_captions=True)
    monkeypatch.setattr(sources, "CHECKED_SAMPLES", 5)
    with pytest.raises(ConfigError, match="the first 5 samples have no caption"):
        check_samples(storage, source, list_source(source), needs_captions=True)

    # A source that is already indexed is not checked again.
    materialize(storage, index_phase(storage, source, list_source(source)))
    check_samples(storage, source, list_source(source), needs_captions=True)


def test_the_check_suggests_the_encoding_setting_for_unreadable_captions(put, workspace, jpegs):
    path = put({"a.jpg": jpegs[0], "a.txt": "Рыжий кот.".encode("cp1251")})
    source = Source(name="s", kind="folder", path=path)
    with pytest.raises(ConfigError, match=r"a\.txt: .*: set the source's `encoding`"):
        check_samples(Storage(str(workspace)), source, list_source(source), needs_captions=False)


def test_the_check_suggests_image_column_for_tars_with_several_images(put, workspace):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name in ("0.input.jpg", "0.output.jpg", "0.txt"):
            tar.addfile(tarfile.TarInfo(name))
    source = Source(name="s", kind="webdataset", path=put({"a.tar": buffer.getvalue()}))
    with pytest.raises(ConfigError, match="set `image_column` to one of input, output"):
        check_samples(Storage(str(workspace)), source, list_source(source), needs_captions=False)


def test_a_table_with_several_images_per_row_is_rejected(put, workspace, jpegs):
    buffer = io.BytesIO()
    pq.write_table(pa.table({"images": [jpegs[:2], jpegs[:2]], "text": ["a", "b"]}), buffer)
    files = {"a.parquet": buffer.getvalue()}
    source = Source(name="s", kind="parquet", path=put(files), image_column="images")
    with pytest.raises(ConfigError, match="the row has 2 images, expected one"):
        check_samples(Storage(str(workspace)), source, list_source(source), needs_captions=False)


def test_the_check_suggests_columns_if_no_row_has_a_text(put, workspace):
    row = b'{"task": "Name a colour.", "solution": "Blue."}\n'
    source = Source(name="s", kind="jsonl", path=put({"a.jsonl": row * 2}))
    with pytest.raises(ConfigError, match=r"`response_column`, to some of task, solution$"):
        check_samples(Storage(str(workspace)), source, list_source(source), needs_captions=False)
    advised = replace(source, prompt_column="task", response_column="solution")
    check_samples(Storage(str(workspace)), advised, list_source(advised), needs_captions=False)

    # One usable row is enough to pass the check.
    put({"a.jsonl": row + b'{"text": "Blue."}'})
    check_samples(Storage(str(workspace)), source, list_source(source), needs_captions=False)


def test_captions_are_required_only_if_the_recipe_reads_them(tmp_path):
    def is_checked(*operators, text="{text}", engine="given", rules=()):
        endpoint = {"base_url": "http://x", "model": "m"} if engine == "openai" else {}
        return reads_given_captions(
            ImageRecipe(
                dataset="d",
                workspace=str(tmp_path),
                sources=(Source(name="s", kind="folder", path="x"),),
                scores=(ScoreGroup(name="a", operators=operators),),
                captions=Captions(operator=Caption(engine=engine, **endpoint)),
                documents=ImageDocuments(text=(text,)),
                decide={"rules": [{"name": "a", "keep": keep} for keep in rules]},
            )
        )

    # By default, documents use the source's captions. They do not if their text comes from OCR or
    # from a captioning model.
    assert is_checked(Clarity())
    assert not is_checked(Clarity(), text="{ocr_text}")
    assert not is_checked(Clarity(), engine="openai")
    # If a model writes the text, a score of the source's caption only counts in a rule.
    similarity = CaptionSimilarity(ImageFeatures("ViT-B-32"))
    assert not is_checked(similarity, engine="openai")
    assert is_checked(similarity, engine="openai", rules=["caption_similarity > 0.1"])
