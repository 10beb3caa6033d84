"""Read tars and decode their images. Curator's other stages for images need CLIP on a GPU."""

import math
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

from benchmarks.peers import images
from benchmarks.peers.on_ray import NUM_CPUS, prepare_recipe, prepare_stages

TAR_IMAGES = 1000
# The small run must start as many workers as the large one, or their start would count as work.
MIN_TARS = 2 * NUM_CPUS
Work = Callable[[], dict[str, int]]


def write_data(folder: Path, scale: float) -> int:
    count = images.write_data(folder, scale / 3)
    paths = sorted(folder.iterdir())
    tar_images = min(TAR_IMAGES, math.ceil(count / MIN_TARS))
    for first in range(0, count, tar_images):
        with tarfile.open(folder / f"{first}.tar", "w", format=tarfile.USTAR_FORMAT) as tar:
            for path in paths[first : first + tar_images]:
                tar.add(path, path.name)
                path.unlink()
    return count


def limit(folder: str) -> Work:
    """Decode the images with libjpeg-turbo."""
    import simplejpeg

    def work() -> dict[str, int]:
        count = 0
        for path in Path(folder).iterdir():
            with tarfile.open(path) as tar:
                for member in tar:
                    simplejpeg.decode_jpeg(tar.extractfile(member).read())
                    count += 1
        return {"kept": count}

    return work


def nextscale(folder: str) -> Work:
    """A recipe, which also hashes each file, and stores its size, a decision and a document."""
    tree = {
        "sources": [{"name": "tars", "kind": "webdataset", "path": folder}],
        "probe": {"full_size": True},
        "scores": [{"name": "sizes", "operators": ["md5"]}],
        "documents": {"level": 64, "allow_no_text": True},
    }
    return prepare_recipe(folder, tree, "curate")


def curator(folder: str) -> Work:
    """Its reader, which uses DALI, and a stage that drops the pixels."""
    from nemo_curator.stages.base import ProcessingStage
    from nemo_curator.stages.file_partitioning import FilePartitioningStage
    from nemo_curator.stages.image.io.image_reader import ImageReaderStage

    class Reader(ImageReaderStage):
        def _create_dali_pipeline(self, paths: list[str]) -> Any:
            from nvidia import dali

            define = dali.pipeline_def

            def on_cpu(**options: Any) -> Any:  # Curator 1.4 always names the first GPU.
                return define(**options | {"device_id": None})

            with mock.patch.object(dali, "pipeline_def", on_cpu):
                return super()._create_dali_pipeline(paths)

    class DropPixels(ProcessingStage):
        name = "drop_pixels"

        def process(self, task: Any) -> Any:
            for image in task.data:
                image.image_data = None
            return task

    files = FilePartitioningStage(folder, files_per_partition=1, file_extensions=[".tar"])
    stages = [files, Reader(num_threads=1, verbose=False), DropPixels()]
    return prepare_stages(stages, lambda task: len(task.data))
