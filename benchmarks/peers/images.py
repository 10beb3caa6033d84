"""Filter images by size, shape and bytes, and remove copies with equal perceptual hashes."""

import io
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

PROCESSES = 2
SHORT_SIDE = 480
Work = Callable[[], dict[str, int]]


def write_data(folder: Path, scale: float) -> int:
    """Write crops of `demo-paper`'s photographs. Every tenth is a copy of the one before it."""
    from PIL import Image

    from nextscale.examples.demo.photographs import read_photographs

    draw = random.Random(0)
    originals = []
    for photograph in read_photographs():
        image = Image.open(io.BytesIO(photograph.read())).convert("RGB")
        if min(image.size) >= 300:
            originals.append(image)
    count = round(30_000 * scale)
    data = b""
    for number in range(count):
        if number % 10 or not data:
            image = draw.choice(originals)
            width, height = (round(side * draw.uniform(0.6, 1)) for side in image.size)
            left = draw.randrange(image.width - width + 1)
            top = draw.randrange(image.height - height + 1)
            crop = image.crop((left, top, left + width, top + height))
            crop.thumbnail((SHORT_SIDE * 4 // 3, SHORT_SIDE))
            buffer = io.BytesIO()
            crop.save(buffer, "JPEG", quality=draw.randint(75, 95))
            data = buffer.getvalue()
        (folder / f"{number:06d}.jpg").write_bytes(data)
    return count


def limit(folder: str) -> Work:
    """Decode the images with libjpeg-turbo, at the size that our phases use."""
    import simplejpeg

    def work() -> dict[str, int]:
        paths = sorted(Path(folder).iterdir())
        for path in paths:
            simplejpeg.decode_jpeg(path.read_bytes(), "RGB", min_height=512, min_width=512)
        return {"kept": len(paths)}

    return work


def nextscale(folder: str) -> Work:
    """The same filters and duplicates as data-juicer, as a recipe with tables on disk."""
    from nextscale.operators.image.perceptual_hash import PerceptualHash

    return curate_with(folder, PerceptualHash())


def nextscale_default(folder: str) -> Work:
    """The same, with all scores that a recipe computes without models by default."""
    from nextscale.pipelines.recipes.images import default_scores

    return curate_with(folder, *default_scores()[0].operators)


def curate_with(folder: str, *operators: Any) -> Work:
    """Index, scores, duplicates and decisions as tables on disk, computed by phases on Ray."""
    from nextscale.infra.cluster import session
    from nextscale.pipelines.decisions.decide import Decision
    from nextscale.pipelines.decisions.duplicates.find import Duplicates, Perceptual
    from nextscale.pipelines.decisions.rules import Rule
    from nextscale.pipelines.decisions.settings import Decide
    from nextscale.pipelines.engine.pool import Pool
    from nextscale.pipelines.engine.table import materialize
    from nextscale.pipelines.recipes.images import ImageRecipe
    from nextscale.pipelines.recipes.sections import ScoreGroup
    from nextscale.pipelines.run import curate
    from nextscale.pipelines.sources.source import Source

    class Decided(Exception):  # noqa: N818
        pass

    def until_decided(storage, phase):
        record = materialize(storage, phase)
        if isinstance(phase, Decision):
            raise Decided(record)
        return record

    rules = {
        "sides": "least(width, height) >= 200",
        "shape": "aspect BETWEEN 0.25 AND 4",
        "bytes": "file_bytes >= 1024",
        "duplicate": "NOT perceptual_duplicate",
    }
    recipe = ImageRecipe(
        dataset="peer",
        workspace=f"{folder}-workspace",
        sources=(Source(name="photos", kind="folder", path=folder),),
        scores=(ScoreGroup(name="scores", operators=operators, pool=Pool(workers=PROCESSES)),),
        duplicates=Duplicates(exact=False, perceptual=Perceptual(radius=0)),
        decide=Decide(rules=tuple(Rule(name=name, keep=keep) for name, keep in rules.items())),
    )
    recipe.storage.remove("")
    ray_session = session(num_cpus=PROCESSES)
    ray_session.__enter__()

    def work() -> dict[str, int]:
        try:
            curate(recipe, until_decided)
        except Decided as done:
            [record] = done.args
        files = [record.path(part) for part in range(len(record.parts))]
        status = [s for f in files for s in recipe.storage.read_table(f)["status"].to_pylist()]
        return {"kept": status.count("kept")}

    work.ray_session = ray_session  # it must not end before its processes have been measured
    return work


def data_juicer(folder: str) -> Work:
    """The same filters and duplicates, with its default executor."""
    from data_juicer.core.data import NestedDataset
    from data_juicer.ops.deduplicator.image_deduplicator import ImageDeduplicator
    from data_juicer.ops.filter.image_aspect_ratio_filter import ImageAspectRatioFilter
    from data_juicer.ops.filter.image_shape_filter import ImageShapeFilter
    from data_juicer.ops.filter.image_size_filter import ImageSizeFilter

    def work() -> dict[str, int]:
        rows = [{"text": "", "images": [str(path)]} for path in sorted(Path(folder).iterdir())]
        operators = [
            ImageShapeFilter(min_width=200, min_height=200, num_proc=PROCESSES),
            ImageAspectRatioFilter(min_ratio=0.25, max_ratio=4, num_proc=PROCESSES),
            ImageSizeFilter(min_size="1KiB", num_proc=PROCESSES),
            ImageDeduplicator(method="phash", num_proc=PROCESSES),
        ]
        return {"kept": len(NestedDataset.from_list(rows).process(operators))}

    return work
