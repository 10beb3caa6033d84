"""Search by text and image, with the exact scan and with the index."""

import json
import shutil
from pathlib import Path
from types import SimpleNamespace

import faiss
import numpy as np
import pytest
from PIL import Image

import nextscale
from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.pipelines.run import curate
from nextscale.tools.commands.cli import main
from nextscale.tools.reports.search import index, search
from tests.scenes import add_shapes, curate_scenes, query


def keys(recipe, *arguments, **options):
    return nextscale.open(recipe).search(*arguments, **options).table["key"].to_pylist()


@pytest.mark.integration
@pytest.mark.usefixtures("curated_shapes")
def test_an_image_search_returns_the_same_results_as_sql(capsys):
    recipe = curate_scenes(decide={"rules": [{"name": "red", "keep": "caption NOT LIKE '%red%'"}]})
    expected = query(
        recipe,
        "SELECT key FROM results JOIN scores_embeddings e USING (sample_id) "
        "WHERE status = 'rejected' "
        "ORDER BY list_dot_product(e.embedding::FLOAT[], (SELECT embedding::FLOAT[] FROM scores "
        "WHERE key = '007.png')) DESC LIMIT 5",
    )
    # The search returns the 5 rejected images that are most similar to 007.png.
    result_keys = keys(recipe, Path("images/007.png"), "status = 'rejected'", 5)
    assert result_keys == [key for (key,) in expected]
    assert keys(recipe, Path("images/007.png"), "width = 1") == []

    # The command prints the similarity, id, status and key. The best match is the image itself.
    assert main(["search", "scenes.yaml", "--image", "images/007.png", "--limit", "1"]) == 0
    assert capsys.readouterr().out.split()[::3] == ["1.000", "007.png"]

    # Invalid searches are reported.
    for arguments, message in (
        (("a red bus",), "`encoder`"),
        ((Path("missing.png"),), "image missing.png"),
        ((Path("images/007.png"), "colour > 1"), "colour"),
    ):
        with pytest.raises(ConfigError, match=message):
            nextscale.open(recipe).search(*arguments)
    changed_recipe = nextscale.load_recipe("scenes.yaml", {"probe.short_side": 64})
    with pytest.raises(ConfigError, match=r"other parameters: .*`dataset\.curate"):
        nextscale.open(changed_recipe).search(Path("images/007.png"))


@pytest.mark.integration
def test_the_index_follows_added_deleted_and_forgotten_images(curated_shapes, monkeypatch):
    # This small dataset gets an index, and a search probes half of its lists.
    monkeypatch.setattr(search, "MIN_INDEXED_ROWS", 10)
    monkeypatch.setattr(index, "_PROBED_FRACTION", 0.5)
    recipe = curated_shapes
    image = Path("images/007.png")

    # The index finds the same best match and the same top 3 as the exact scan.
    for where in ("", "caption LIKE '%blue%'", "key = '033.png'"):
        indexed, scanned = (keys(recipe, image, where, 3, exact) for exact in (False, True))
        assert (indexed[0], {*indexed}) == (scanned[0], {*scanned})

    # Adding 20 images and deleting one updates the index, but does not fit it again.
    add_shapes(range(50, 70))
    shutil.copy("images/060.png", "old.png")
    Path("images/007.png").rename("removed.png")
    curate_scenes()
    assert keys(recipe, Path("old.png"))[0] == "060.png"
    assert "007.png" not in keys(recipe, Path("removed.png"))
    assert search.Searcher(recipe)._index.vectors.ntotal == 69
    assert recipe.storage.read_json("indexes/scenes/_index.json")["fitted_rows"] == 50

    # A takedown removes one more vector.
    assert main(["forget", "scenes.yaml", "--where", "key = '060.png'", "--verify"]) == 0
    assert search.Searcher(recipe)._index.vectors.ntotal == 68
    assert "060.png" not in keys(recipe, Path("old.png"))


@pytest.mark.integration
def test_forget_leaves_the_index_that_a_search_would_build(curated_shapes, monkeypatch):
    # This small dataset gets an index, whose centres are fitted on only some of the samples.
    monkeypatch.setattr(search, "MIN_INDEXED_ROWS", 10)
    monkeypatch.setattr(index, "_POINTS_PER_LIST", 2)
    recipe = curated_shapes
    image = Path("images/007.png")
    storage = recipe.storage
    rows = query(recipe, "SELECT sample_id FROM samples")
    # The centres are fitted on the samples with the lowest random numbers.
    fitted_id, *_, unfitted_id = sorted(
        (id_ for (id_,) in rows), key=lambda id_: uniform(Purpose.SEARCH_INDEX, id_, 0)
    )
    # The first search builds the index.
    keys(recipe, image)

    def content():
        # Return the centres, the encoded vectors of each Faiss list, and the results of a search.
        vectors = search.Searcher(recipe)._index.vectors
        lists = ((vectors.invlists, n, vectors.invlists.list_size(n)) for n in range(vectors.nlist))
        codes = (faiss.rev_swig_ptr(a.get_codes(n), size * a.code_size) for a, n, size in lists)
        codes = [sorted(map(bytes, c.reshape(-1, vectors.code_size))) for c in codes if len(c)]
        centres = vectors.quantizer.reconstruct_n().tobytes()
        return centres, codes, keys(recipe, image)

    # The removed vector is in no file, and a rebuilt index has the same content.
    before = content()
    assert main(["forget", "scenes.yaml", "--where", f"sample_id = '{unfitted_id}'"]) == 0
    files = storage.find("indexes")
    updated = content()
    assert storage.find("indexes") == files != []
    # Item 1 of `content()` has the encoded vectors, of which exactly one is gone.
    [removed_vector] = {c for codes in before[1] for c in codes} - {
        c for cs in updated[1] for c in cs
    }
    assert not any(removed_vector in storage.read(path) for path, _, _ in files)
    storage.remove("indexes")
    assert content() == updated

    # Removing a sample on which the centres were fitted does not change them.
    assert main(["forget", "scenes.yaml", "--where", f"sample_id = '{fitted_id}'"]) == 0
    assert storage.find("indexes") != []
    # Item 0 of `content()` has the centres.
    assert content()[0] == before[0]


@pytest.mark.integration
def test_forget_resumes_after_a_kill_while_it_updates_the_index(monkeypatch):
    monkeypatch.setattr(search, "MIN_INDEXED_ROWS", 10)
    add_shapes(range(12))
    recipe = curate_scenes()
    copies = []
    # The first search builds the index.
    keys(recipe, Path("images/007.png"))
    old_files = {path for path, _, _ in recipe.storage.find("indexes") if path.endswith(".faiss")}

    # A copy of the workspace before each change of the index simulates a kill at that point.
    def copy_before(change):
        def run(storage, path, *data):
            if path.startswith("indexes/"):
                copies.append(shutil.copytree(storage.root, f"copy-{len(copies)}", symlinks=True))
            change(storage, path, *data)

        return run

    with monkeypatch.context() as patch:
        patch.setattr(Storage, "write", copy_before(Storage.write))
        patch.setattr(Storage, "remove", copy_before(Storage.remove))
        assert main(["forget", "scenes.yaml", "--where", "key = '007.png'"]) == 0
    # The update of the index writes or removes a file three times.
    assert len(copies) == 3

    # From each of these states, `forget` leaves one new index file with 11 of the 12 images.
    for copy in copies:
        shutil.rmtree(recipe.storage.root)
        shutil.move(copy, recipe.storage.root)
        recipe.storage.remove("leases")
        assert main(["forget", "scenes.yaml"]) == 0
        new_files = {path for path, _, _ in recipe.storage.find("indexes") if ".faiss" in path}
        assert len(new_files) == 1
        assert new_files != old_files
        assert search.Searcher(recipe)._index.vectors.ntotal == 11


def test_no_centre_of_the_index_is_a_single_image(monkeypatch):
    rng = np.random.default_rng(0)
    # The sample has four large clusters, and three copies of an outlier.
    outlier = np.eye(16, dtype=np.float32)[-1]
    sample = (np.eye(16)[np.arange(200) % 4] + rng.normal(0, 0.01, (200, 16))).astype(np.float32)
    sample[:3] = outlier
    # The index is fitted on `sample` instead of stored embeddings.
    monkeypatch.setattr(index, "choose_ids", lambda *_: [])
    monkeypatch.setattr(index, "vectors_of", lambda *_: ([], sample))
    # An index of 100**2 rows has up to 100 lists, so the outlier could get its own.
    vectors = index._create_index(None, [SimpleNamespace(num_rows=100**2)], "embedding")
    # `reconstruct_n` returns the centres. A centre at the outlier would have a cosine of 1.
    assert (vectors.quantizer.reconstruct_n() @ outlier).max() < 0.9

    # A search still finds one of the outlier's rows.
    vectors.add(sample)
    # A result is (cosine, file, row), and the outlier is in rows 0 to 2.
    assert set(index.Index(vectors, {"file": 0}).search(outlier, 1)[0][2:]) < {0, 1, 2}


@pytest.mark.nightly
@pytest.mark.usefixtures("keep_models")
def test_a_text_search_finds_photos_images_in_documents_and_video_frames(photos, siglip2):
    Path("images").mkdir()
    for name in ("astronaut.png", "chelsea.png", "coffee.png", "rocket.jpg"):
        shutil.copy(photos / name, "images")
        Path("images", name).with_suffix(".txt").write_text("A photograph.")
    encoder = {"model": siglip2, "batch_rows": 1}
    assert keys(curate_scenes(encoder=encoder), "a cat")[0] == "chelsea.png"

    # In a web document, `place` is the position of the matching image, after the text at 0.
    pages = [("astronaut.png", "chelsea.png"), ("rocket.jpg", "missing.png", "coffee.png")]
    rows = [{"texts": ["Look.", *[None] * len(p)], "images": [None, *p]} for p in pages]
    Path("images/pages.jsonl").write_text("\n".join(map(json.dumps, rows)))
    web_recipe = nextscale.WebRecipe(
        dataset="pages",
        workspace="workspace",
        encoder=encoder,
        sources=[{"name": "pages", "kind": "jsonl", "path": "images/pages.jsonl"}],
        scores=[{"name": "images", "operators": ["web_images", "inner_embeddings"]}],
    )
    curate(web_recipe)
    cat, cup = (
        nextscale.open(web_recipe).search(text).table.to_pylist()[0]
        for text in ("a cat", "a cup of coffee")
    )
    # The cat is the last of 2 images on its page, and the cup is the last of 3.
    assert (cat["num_images"], cat["place"], cup["num_images"], cup["place"]) == (2, 2, 3, 3)

    import av

    # In a video, `place` is a time. This one shows a cup for 4 s, and then a cat for 4 s.
    Path("clips").mkdir()
    with av.open("clips/two.mp4", "w") as file:
        # At 4 frames per second, each photo needs 16 frames.
        stream = file.add_stream("mpeg4", 4, width=320, height=240, bit_rate=2_000_000)
        for name in ["coffee.png"] * 16 + ["chelsea.png"] * 16:
            with Image.open(photos / name) as image:
                pixels = np.asarray(image.convert("RGB").resize((320, 240)))
            file.mux(stream.encode(av.VideoFrame.from_ndarray(pixels)))
        file.mux(stream.encode())
    video_recipe = nextscale.VideoRecipe(
        dataset="clips",
        workspace="workspace",
        encoder=encoder,
        sources=[{"name": "clips", "kind": "folder", "path": "clips"}],
        scores=[{"name": "frames", "operators": ["inner_embeddings"]}],
        frames={"flow": {"method": "dis"}},
    )
    curate(video_recipe)
    cup_s, cat_s = (
        nextscale.open(video_recipe).search(text).table["place"][0].as_py()
        for text in ("a cup", "a cat")
    )
    assert cup_s < 4 <= cat_s
