"""Tables of annotations are joined to the samples of any container, and follow later edits."""

import io
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.sources.formats import json_records
from nextscale.pipelines.sources.listing import list_source
from nextscale.pipelines.sources.source import Source
from nextscale.pipelines.sources.table_options import Annotations
from nextscale.pipelines.stages.index_sources.index_sources import index_and_join
from tests.pipelines.sources.source_files import jsonl, parquet, tar

FILES = {"a.jpg": b"a", "b.jpg": b"b"}
ROWS = [{"image": "a.jpg"}, {"image": "b.jpg"}]
CONTAINERS = {
    "folder": FILES,
    "webdataset": {"0.tar": tar(FILES)},
    "parquet": FILES | {"t.parquet": parquet(*ROWS)},
    "jsonl": FILES | {"t.jsonl": jsonl(*ROWS)},
    "csv": FILES | {"t.csv": b"image\na.jpg\nb.jpg"},
    "list": FILES | {"t.txt": b"image\na.jpg\nb.jpg"},
}


@pytest.mark.parametrize("kind", CONTAINERS)
def test_an_edited_table_reaches_the_samples_of_any_container(put, workspace, kind):
    storage = Storage(str(workspace))
    # notes.csv gives b.jpg a caption and the owner 7, and people.json adds its license.
    joins = (
        Annotations(path="notes.csv", by="name"),
        Annotations(path="people.json", records=".", by="stem", column="key"),
    )
    root = put(CONTAINERS[kind] | {"people.json": b'{"b": {"license": "CC0"}}'})
    source = Source(name="s", kind=kind, media="image", path=root, annotations=joins)
    for caption in ("A cat.", "A corrected cat."):
        source.storage.write("notes.csv", f"file_name,text,owner\nb.jpg,{caption},7".encode())
        record = index_and_join(storage, source, list_source(source), materialize, "samples/s")
        # The first sample is a.jpg, which has no annotation. The second is b.jpg.
        first, second = storage.read_table(record.path(0)).sort_by("key").to_pylist()
        assert (first["caption"], first["error"], second["caption"]) == (None, None, caption)
        assert json.loads(second["metadata"]) == {"owner": 7, "license": "CC0"}


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"path": "gone.csv"}, "gone.csv is not a table there"),
        ({"path": "t.csv"}, "set `column` in `annotations` to one of name, text"),
        ({"path": "t.csv", "by": "line"}, "join by path or id"),
        ({"path": "t.csv", "column": "name", "caption_column": "x"}, "`caption_column`"),
        ({"path": "t.json", "records": "rows"}, "set `records` to one of data"),
    ],
)
def test_mistakes_are_reported_before_the_run(tmp_path, settings, message):
    (tmp_path / "a.jpg").write_text("a")
    (tmp_path / "t.csv").write_text("name,text\na.jpg,A cat.")
    (tmp_path / "t.json").write_text('{"data": []}')
    source = Source(name="s", kind="folder", path=tmp_path, annotations=(Annotations(**settings),))
    with pytest.raises(ConfigError, match=message):
        list_source(source)


TEXTS = st.text('a"\\[]{},: ', max_size=6)
VALUES = st.recursive(
    TEXTS, lambda inner: st.lists(inner) | st.dictionaries(TEXTS, inner), max_leaves=6
)


@given(st.dictionaries(st.text("abc", min_size=1, max_size=5), VALUES), st.integers(1, 30))
def test_the_collections_of_an_object_are_found_with_any_block_size(members, block_bytes):
    """Collections are the members of a JSON object that are arrays or objects."""
    text = json.dumps(members)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(json_records, "BLOCK_BYTES", block_bytes)
        offsets = dict(json_records.list_collections(io.BytesIO(text.encode())))

    # Parsing from each reported offset must give the value of that member.
    collections = {
        name: json.JSONDecoder().raw_decode(text, start)[0] for name, start in offsets.items()
    }
    assert collections == {
        name: value for name, value in members.items() if not isinstance(value, str)
    }
