"""Phases with GPUs: three stages give the bytes of one, also if their processes are killed."""

import os
import signal
import sys
from contextlib import nullcontext
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import Mock

import cv2
import numpy as np
import pyarrow as pa
import pytest
import ray

import nextscale.pipelines
from nextscale.infra import nodes
from nextscale.infra.image.pixels import decode
from nextscale.infra.schema import CORRECTED, ERROR_TYPE
from nextscale.infra.tables.records import run_of
from nextscale.infra.video.frames import Frame, to_frames
from nextscale.operators.encoders import with_encoders
from nextscale.operators.image.aesthetics import Aesthetics
from nextscale.operators.image.clarity import Clarity
from nextscale.operators.image.frame_scores import FrameScores
from nextscale.operators.image.image_type import ImageType
from nextscale.operators.image.probe import Probe
from nextscale.operators.image.similarity import CaptionSimilarity
from nextscale.operators.image.topics import Topics
from nextscale.operators.media_columns import TRANSIENT
from nextscale.operators.models.image_features import ImageFeatures
from nextscale.operators.operator import FunctionOperator, Operator
from nextscale.operators.video.clip_probe import ClipProbe
from nextscale.operators.video.flow.optical_flow import Flow
from nextscale.operators.video.frame_selection import FrameSelection
from nextscale.operators.video.motion import Motion
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.generate_images import GenerateImages
from nextscale.operators.web.web_images import WebImages
from nextscale.pipelines.engine import on_ray
from nextscale.pipelines.engine.bottleneck import advise, busy_fractions, slowest_step
from nextscale.pipelines.engine.on_ray import _units_per_batch
from nextscale.pipelines.engine.pool import Pool, RunCosts
from nextscale.pipelines.engine.sizing import SizedPool, size_pool
from nextscale.pipelines.engine.stages import split_stages
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.engine.workers import Work
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.recipes.sections import ScoreGroup
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.tokenize_offline.extract_codes import ExtractCodes
from tests.pipelines.conftest import this_process
from tests.pipelines.scoring import score_source

# Workers cannot import a test module: its classes travel by value.
ray.cloudpickle.register_pickle_by_value(sys.modules[__name__])


@dataclass(frozen=True)
class Width(Operator):
    """A model whose input is the width. It kills its process once in each step of ``kills``."""

    reads = ("image", "error")
    writes = pa.schema([("half", pa.int64())])
    version = 1
    needs_device = True
    not_in_output = ("folder", "kills", "victim")

    folder: str = ""
    kills: tuple[str, ...] = ()
    victim: int = 0  # another process to kill

    def note(self, step, batch):
        if not self.folder:
            return
        gpus = len(ray.get_gpu_ids())
        with Path(self.folder, step).open("a") as file:
            file.write(f"{gpus} {len(batch)} {'image' in batch.column_names}\n")
        is_due = len(Path(self.folder, step).read_text().splitlines()) >= 2
        if step in self.kills and is_due and not Path(self.folder, f"killed-{step}").exists():
            Path(self.folder, f"killed-{step}").touch()
            os.kill(self.victim or os.getpid(), signal.SIGKILL)

    def __call__(self, batch):
        return self.infer(batch, self.preprocess(batch))

    def preprocess(self, batch):
        self.note("preprocess", batch)
        return [image["width"].as_py() if image.is_valid else None for image in batch["image"]]

    def infer(self, batch, inputs):
        self.note("infer", batch)
        return batch.append_column("half", pa.array([x and x // 2 for x in inputs], pa.int64()))


@dataclass(frozen=True)
class Double(Operator):
    reads = ("half",)
    writes = pa.schema([("double", pa.int64())])
    version = 1
    needs_device = False
    not_in_output = ("model",)

    model: Width

    def __call__(self, batch):
        self.model.note("finish", batch)
        values = [x and 4 * x for x in batch["half"].to_pylist()]
        return batch.append_column("double", pa.array(values, pa.int64()))


def names(operators):
    return [type(operator).__name__ for operator in operators]


def test_only_operators_with_a_model_are_in_the_stage_of_the_device():
    topics = Topics(ImageFeatures("a/b"))
    stages = split_stages((Probe(), *with_encoders([Clarity(), Aesthetics(), topics])))
    assert names(stages.before) == ["Probe", "Clarity"]
    assert names(stages.device) == ["ImageFeatures", "Aesthetics"]
    # `preprocessed` has the indices of the device operators that prepare their inputs on the CPU.
    assert (stages.after, stages.preprocessed) == ((topics,), (0, 1))


def test_captions_are_tokenized_before_the_device_and_zero_shot_scores_follow_it():
    encoder = ImageFeatures("a/b")
    zero_shot = (Topics(encoder), ImageType(encoder))
    stages = split_stages((Probe(), *with_encoders([*zero_shot, CaptionSimilarity(encoder)])))
    assert names(stages.device) == ["ImageFeatures", "CaptionSimilarity"]
    assert (stages.after, stages.preprocessed) == (zero_shot, (0, 1))


def test_an_operator_stays_between_two_models_if_the_second_may_need_it():
    encoder = ImageFeatures("a/b")
    operators = (encoder, Topics(encoder), FunctionOperator("math:sin", {"a": "int8"}))
    assert split_stages((Probe(), *operators)).device == operators


def test_operators_after_a_custom_operator_stay_in_its_stage_and_order():
    custom = FunctionOperator("math:sin", {"a": "int8"})
    stages = split_stages((Probe(), custom, Clarity(), Aesthetics()))
    assert (names(stages.before), stages.preprocessed, stages.after) == (["Probe"], (), ())
    assert stages.device == (custom, Clarity(), Aesthetics())


def test_a_subclass_that_replaces_the_call_is_not_bypassed():
    class Stricter(Aesthetics):
        def __call__(self, batch):
            return super().__call__(batch)

    assert split_stages((Probe(), Stricter())).preprocessed == ()


def test_optional_columns_reach_an_operator_on_the_device():
    batch = pa.table({"error": pa.nulls(1, ERROR_TYPE), CORRECTED: ["A boat."], "other": [1]})
    stages = split_stages((FunctionOperator("math:sin", {"a": "int8"}, reads=()),))
    assert stages.preprocess(batch, []).column_names == ["error", CORRECTED]


def test_only_the_resized_image_is_sent_to_the_model(photos):
    file = (photos / "rocket.jpg").read_bytes()
    errors = pa.nulls(2, ERROR_TYPE)
    batch = Probe()(pa.table({"bytes": pa.array([file, b""], pa.large_binary()), "error": errors}))
    stages = split_stages((Probe(), Aesthetics(batch_rows=1)))
    preprocessed = stages.preprocess(batch, ["width"])
    # The batch has one valid image, which is resized to 224 x 224 RGB pixels.
    # The other columns may add 1,000 bytes, which is far too little for the original image.
    assert 224 * 224 * 3 < preprocessed.nbytes < 224 * 224 * 3 + 1_000
    assert stages.infer(preprocessed)["aesthetic"] == stages.device[0](batch)["aesthetic"]


def clips_of(photos):
    """Return a clip with two moving frames, a clip without frames, and a clip that has failed."""
    rgb = decode((photos / "china.jpg").read_bytes()).rgb
    frames = [
        Frame(2.0 * i, rgb[:, 40 * i :][:, :500], 2.1 * i + 0.1, rgb[:, 40 * i + 3 :][:, :500])
        for i in range(2)
    ]
    errors = pa.array(
        [None, None, {"stage": "probe", "type": "corrupt", "message": ""}], ERROR_TYPE
    )
    return pa.table({"frames": to_frames([frames, [], None]), "error": errors})


FLOW = Flow(short_side=128, updates=1)


@pytest.mark.parametrize(
    "operator",
    [
        Motion(FLOW, dis_first=False),
        FrameSelection(level=128, flow=FLOW, dis_first=False, min_frames=1),
        FrameScores(Aesthetics(batch_rows=1)),
    ],
    ids=lambda operator: type(operator).__name__,
)
def test_the_device_gets_no_decoded_frames_and_only_runs_networks(operator, photos, monkeypatch):
    batch = clips_of(photos)
    expected = operator(batch)
    stages = split_stages((operator,))
    prepared = stages.preprocess(batch, operator.writes.names)
    assert prepared.nbytes < 0.2 * batch.nbytes

    with monkeypatch.context() as patch:
        for name in ("resize", "remap", "pyrDown", "cvtColor"):
            patch.setattr(cv2, name, None)
        inferred = stages.infer(prepared)
    result = stages.run(stages.after, inferred)
    names = [*operator.writes.names, "error"]
    assert result.select(names).to_pylist() == expected.select(names).to_pylist()
    assert result[operator.writes.names[0]][0].is_valid


def test_no_operator_of_the_papers_recipes_gives_decoded_media_to_the_device():
    for name in ("images", "videos"):
        recipe = load_recipe(Path(nextscale.pipelines.__path__[0], f"{name}.yaml"))
        for group in recipe.scores:
            stages = split_stages(recipe.score_operators(group))
            unprepared = [op for n, op in enumerate(stages.device) if n not in stages.preprocessed]
            reads = {column for op in (*unprepared, *stages.after) for column in op.reads}
            assert (unprepared, reads.intersection(TRANSIENT)) == ([], set())


def score(recipe, workspace, operators, **pool):
    """Return the recipe, the record and the parts of the scores. Only GPUs make this use Ray."""
    group = ScoreGroup(name="model", operators=operators, pool=Pool(**pool))
    recipe = replace(recipe, workspace=str(workspace), scores=(group,))
    with this_process():
        [samples] = index_sources(Run(recipe))
    with nullcontext() if group.pool.num_gpus else this_process():
        [record] = score_source(recipe, recipe.sources[0], samples, materialize)
    parts = [recipe.storage.read(record.path(number)) for number in range(len(record.parts))]
    return recipe, record, parts


@pytest.mark.nightly
@pytest.mark.usefixtures("ray_session")
def test_killing_a_process_of_each_stage_does_not_change_the_bytes(recipe, tmp_path):
    def operators(model):
        return Clarity(), model, Double(model)

    # The reference runs all operators in one stage, without a GPU.
    *_, fused = score(recipe, tmp_path / "fused", operators(Width()))
    # The model kills its own process once in each of these three steps.
    model = Width(str(tmp_path), ("preprocess", "infer", "finish"))
    pool = {"num_gpus": 1, "workers": 1, "unit_rows": 3, "batch_rows": 2, "gpu_batch_rows": 6}
    recipe, record, staged = score(recipe, tmp_path / "ws", operators(model), **pool)
    assert staged == fused
    assert record.num_failed
    assert len(list(tmp_path.glob("killed-*"))) == 3

    # Each logged call has its number of GPUs, its rows, and whether it received the images.
    calls = {
        step: {tuple(line.split()) for line in (tmp_path / step).read_text().splitlines()}
        for step in model.kills
    }
    assert {(gpus, has_image) for gpus, _, has_image in calls["infer"]} == {("1", "False")}
    assert {gpus for gpus, *_ in calls["preprocess"] | calls["finish"]} == {"0"}
    # A GPU batch combines several units. Some have fewer than 3 rows, and their order varies.
    assert 3 < max(int(rows) for _, rows, _ in calls["infer"]) <= 6

    # The run's record accounts for the time of the GPU.
    run = run_of(recipe.storage, record)
    assert run["device_class"].endswith(" cuda")
    assert run["gpu_s"] == pytest.approx(run["device_s"] + run["waited_s"])
    assert "busy: prepare " in busy_fractions(run, run["pool"])


def test_tasks_with_large_units_end_early_and_the_next_round_gives_them_fewer(monkeypatch):
    worker = Mock(watch=lambda _: nullcontext(0), job=Mock(fences=()))
    worker.prepare = lambda unit: Work(unit, computed=[pa.table({"a": np.zeros(1000)})])
    monkeypatch.setattr(on_ray, "_unit_worker", lambda *_: worker)
    monkeypatch.setattr(on_ray, "MAX_BLOCK_BYTES", 30_000)  # This has room for three units.
    sizes = []

    def dataset(sized, reference, units, num_blocks):
        sizes.append(len(units) // num_blocks)
        tasks = (pa.Table.from_pylist(list(some)) for some in np.array_split(units, num_blocks))
        blocks = (on_ray._prepare_units(task, [None]) for task in tasks)
        works = [work for block in blocks for work in on_ray._unpickle(block)]
        summaries = [work.unit | {"errors": [], "is_postponed": False} for work in works]
        return Mock(iter_rows=lambda: summaries)

    monkeypatch.setattr(on_ray, "_staged_dataset", dataset)
    pool = Pool(batch_rows=8)
    job = Mock(phase=Mock(pool=pool, table="scores/a/b"))
    units = [{"number": number, "source": 0, "num_rows": 8} for number in range(160)]
    summaries = on_ray._summaries(job, None, units, SizedPool(pool, 1, cpu_workers=1))
    assert sorted(summary["number"] for summary in summaries) == list(range(160))
    assert sizes == [16, 2]  # The second round has 130 units in 44 tasks.


@pytest.mark.promise
def test_killing_a_cpu_node_with_prepared_units_does_not_change_the_bytes(
    recipe, tmp_path, second_node
):
    # The reference runs all operators in one stage, without a GPU.
    *_, fused = score(recipe, tmp_path / "fused", (Width(),))
    # The model kills the second node's process during its second call of `infer`.
    model = Width(str(tmp_path), ("infer",), second_node.pid)
    pool = {"num_gpus": 1, "workers": 1, "unit_rows": 1, "batch_rows": 1}
    *_, staged = score(recipe, tmp_path / "ws", (model,), **pool)
    assert second_node.wait(60) == -signal.SIGKILL
    assert staged == fused


@pytest.mark.usefixtures("ray_session")
def test_pools_are_sized_from_the_session_unless_their_sizes_are_set(monkeypatch):
    def workers(operator, **pool):
        sized = size_pool("phase", Pool(**pool), (operator,))
        return sized.workers, sized.pool.num_gpus, sized.cpu_workers

    monkeypatch.setattr(nodes, "default_gpus", lambda: 1.0)  # The session has 4 CPUs and 2 GPUs.
    low_memory = {"memory_gb": 0.01}
    memory_gb = nodes.largest_memory() / 1e9
    # Each result is (workers, GPUs per worker, CPU workers).
    assert workers(Clarity(), **low_memory) == (4, 0, 0)

    # Memory limits the workers, unless their number is set. At least one worker runs.
    assert workers(Clarity(), memory_gb=0.4 * memory_gb) == (2, 0, 0)
    assert workers(Clarity(), memory_gb=2 * memory_gb) == (1, 0, 0)
    assert workers(Clarity(), workers=3, memory_gb=memory_gb) == (3, 0, 0)

    # Models get GPUs, and separate CPU workers prepare their inputs.
    assert workers(ExtractCodes(), **low_memory) == (2, 1, 4)
    assert workers(Aesthetics(), num_gpus=0.5, cpu_workers=1) == (4, 0.5, 1)

    # These models run on the CPUs.
    assert workers(Aesthetics(), num_gpus=0, **low_memory) == (4, 0, 0)
    assert workers(Aesthetics(device="cpu"), **low_memory) == (4, 0, 0)
    assert workers(WebImages(aesthetics=Aesthetics()), **low_memory) == (4, 0, 0)

    # With an endpoint, `workers` limits the CPU workers, which send the requests.
    client = GenerateImages(base_url="http://localhost:1/v1", model="a")
    assert size_pool("phase", Pool(workers=3), (client, Aesthetics())).cpu_workers == 3
    # Units are large if the GPU receives small inputs, and not decoded images.
    assert size_pool("phase", Pool(), (Probe(), Aesthetics())).pool.unit_rows == 1024
    assert size_pool("phase", Pool(unit_rows=9), (Probe(), Aesthetics())).pool.unit_rows == 9
    custom = FunctionOperator("math:sin", {"a": "int8"})
    assert size_pool("phase", Pool(num_gpus=1), (Probe(), custom)).pool.unit_rows == 256
    # A unit of clips is a single batch.
    assert size_pool("phase", Pool(batch_rows=4), (ClipProbe(), Aesthetics())).pool.unit_rows == 4
    # A custom function gets no GPU by default, and a client of an endpoint gets one worker.
    assert workers(FunctionOperator("math:sin", {"a": "int8"}), **low_memory) == (4, 0, 0)
    assert workers(client) == (1, 0, 0)
    # A model's texts have arrived before the phase starts, so its workers send nothing.
    caption = Caption(engine="openai", base_url="http://localhost:1/v1", model="a")
    assert workers(caption, **low_memory) == (4, 0, 0)


@pytest.mark.parametrize("unit_rows", [64, 256])
def test_the_units_that_a_gpu_receives_fit_into_its_batch(unit_rows):
    # The last unit of the 1,667 rows is smaller, which lowers the average size of a unit.
    units = [{"num_rows": min(unit_rows, 1667 - start)} for start in range(0, 1667, unit_rows)]
    sized = SizedPool(Pool(unit_rows=unit_rows, gpu_batch_rows=1024), 1)
    assert _units_per_batch(sized, units) * unit_rows == 1024


def test_an_operator_after_the_gpu_stage_does_not_count_as_writing():
    costs = RunCosts()
    costs.add_amounts({"load_s": 1, "operators_s": 1, "device_s": 1, "write_s": 7})
    for operator, busy_s in {"probe": 1, "image_features": 1, "topics": 6}.items():
        costs.times.seconds["", operator].update(busy_s=busy_s)
    assert slowest_step(costs) == "topics 60%"


def test_the_advice_counts_the_missing_cores():
    # An image needs 80 ms of a core and 5 ms of a GPU, so that each of the 2 GPUs needs 16 cores.
    pool = {"workers": 2, "cpu_workers": 8, "num_cpus": 1}
    seconds = {"load_s": 8, "operators_s": 64, "write_s": 8, "device_s": 5, "waited_s": 15}
    # The CPUs prepare for 72 and write for 8 of 80 s. The GPUs work for 5 of 20 s.
    assert busy_fractions(seconds, pool) == "busy: prepare 90%, GPU 25%, write 10%"
    # The GPUs need 2 * 16 cores, and the pool has 8.
    assert advise(seconds, pool) == "GPUs waited 75% of the time: add about 24 CPU cores"
    assert "only more GPUs" in advise(seconds | {"waited_s": 0}, pool)
    # Padding makes up 96 of the network's 160 rows, which is 60%.
    padded = seconds | {"waited_s": 0, "network_rows": 160, "padded_rows": 96}
    assert "GPU 40% (and 60% on padding)" in busy_fractions(padded, pool)
    assert advise(padded, pool).startswith("60% of the GPUs' work was padding: raise `gpu_batch")

    # Without a GPU stage, the three steps are reported, and there is no advice.
    fused = seconds | {"device_s": 0}
    assert (busy_fractions(fused, pool), advise(fused, pool)) == (
        "load 10%, operators 80%, write 10%",
        "",
    )
