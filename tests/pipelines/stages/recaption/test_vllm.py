"""Answers through `ray.data.llm`: configuration, processors, resume and failures.

The engine is replaced here. The nightly tests in tests/inference use the real one.
"""

import base64
import io
import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pyarrow as pa
import pytest
from PIL import Image

from nextscale.infra.errors import ConfigError
from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.caption_style import Style
from nextscale.pipelines.decisions.decide import Decide
from nextscale.pipelines.decisions.rules import Rule
from nextscale.pipelines.engine.job import make_job
from nextscale.pipelines.engine.phase import Phase
from nextscale.pipelines.engine.pool import Retry
from nextscale.pipelines.engine.table import materialize
from nextscale.pipelines.engine.workers import UnitWorker
from nextscale.pipelines.recipes.images import Captions, ImageRecipe, Vllm
from nextscale.pipelines.stages.context import Run
from nextscale.pipelines.stages.filter_and_resample import filter_and_resample
from nextscale.pipelines.stages.index_sources.index_sources import index_sources
from nextscale.pipelines.stages.recaption import vllm as vllm_module
from nextscale.pipelines.stages.recaption.images import caption_phase
from nextscale.pipelines.stages.recaption.vllm import (
    Questions,
    answer_with_vllm,
    fetch_answers,
    keep_answers,
)
from nextscale.pipelines.stages.recaption.vllm_engine import ray_llm, vllm_processor
from nextscale.pipelines.stages.score.score import score

TableAction = Callable[[Storage, Phase], TableRecord]
STYLES = (
    Style(name="short", prompt="Say it in one line.", max_tokens=20),
    Style(name="long", prompt="Say all of it.", max_tokens=90),
)
VLLM = Vllm(batch_rows=4, batches=1)


def make_phase(recipe: ImageRecipe, run: TableAction, caption: Caption) -> Phase:
    """Create all tables that the captions need, and return the phase of the captions."""
    rules = Decide(rules=(Rule(name="small", keep="least(width, height) >= 300"),))
    recipe = replace(recipe, decide=rules, captions=Captions(operator=caption, vllm=VLLM))
    dag_run = Run(recipe, run)
    kept = filter_and_resample(dag_run, score(dag_run, index_sources(dag_run)))
    phase = caption_phase(recipe, kept)
    return replace(phase, prepare=None)  # The tests fetch the answers themselves.


@pytest.mark.integration
@pytest.mark.usefixtures("ray_session")
def test_the_vllm_processor_stores_answers_and_retries_only_failed_requests(
    recipe: ImageRecipe, tmp_path: Path
) -> None:
    with ray_llm():
        from ray.llm._internal.batch.stages.base import StatefulStage, StatefulStageUDF

    model = tmp_path / "model"
    model.mkdir()
    (model / "config.json").write_text('{"model_type": "qwen2_5_vl", "architectures": ["Q"]}')
    caption = Caption(engine="vllm", model=str(model), styles=STYLES, per_image=2)
    phase = make_phase(recipe, materialize, caption)

    # The real processor has one stage, which receives the model and its arguments.
    processor = vllm_processor(caption, VLLM)
    assert processor.list_stage_names() == ["vLLMEngineStage"]
    engine = processor.stages["vLLMEngineStage"].fn_constructor_kwargs
    assert engine["model"] == str(model)
    assert engine["engine_kwargs"]["limit_mm_per_prompt"] == {"image": 1}

    log = tmp_path / "requests"

    class Engine(StatefulStageUDF):
        """Reads and writes the columns of `ChatEngine`, and fails for square images."""

        def __init__(self, data_column: str, expected_input_keys: list[str], **rest: Any) -> None:
            super().__init__(data_column, expected_input_keys)

        async def udf(self, batch: list[dict[str, Any]]) -> Any:
            with log.open("a") as file:
                file.write("request\n" * len(batch))
            for row in batch:
                request = json.loads(row["request"])
                image, text = request["messages"][0]["content"]
                data = base64.b64decode(image["image_url"]["url"].partition(",")[2])
                width, height = Image.open(io.BytesIO(data)).size
                max_tokens = request["max_tokens"]
                yield {
                    self.IDX_IN_BATCH_COLUMN: row[self.IDX_IN_BATCH_COLUMN],
                    "text": f"{text['text']} It is {width} x {height}.",
                    "num_tokens": 20,
                    "finish_reason": "length" if max_tokens == 20 else "stop",
                    "num_prompt_tokens": 300,
                    "latency_s": 0.25,
                    "__inference_error__": "" if width != height else f"no squares: {max_tokens}",
                }

    # The fake engine replaces the stage of vLLM.
    processor.stages.clear()
    processor.stages["Engine"] = StatefulStage(fn=Engine)
    fetch_answers(recipe.storage, phase, processor)
    materialize(recipe.storage, phase)
    con = catalog.connect(recipe.storage)
    rows = con.execute(
        "SELECT style, text, checks, num_answer_tokens, num_prompt_tokens, latency_s, error.type, "
        "variants FROM captions"
    ).fetchall()
    # `row[-2]` is the error type. Square images have no answer.
    answered = [row for row in rows if row[-2] is None]
    assert {row[-2] for row in rows} == {None, "not_answered"}
    assert len(answered) > 3
    for style, text, checks, *counts, _, variants in answered:
        # `short` was truncated after 20 tokens, so that `long` is selected.
        # The counts are the fake engine's answer tokens, prompt tokens and latency.
        assert (style, checks, counts) == ("long", [], [20, 300, 0.25])
        assert text.startswith("Say all of it. It is ")
        assert {v["style"]: v["checks"] for v in variants} == {"long": [], "short": ["truncated"]}

    def num_requests() -> int:
        count = len(log.read_text().splitlines())
        log.write_text("")
        return count

    # Each image needs one request for each of the two styles.
    assert num_requests() == 2 * len(rows)
    # The answers of each part are one file. A retry only asks open questions.
    job = make_job(recipe.storage, phase)
    for part in range(phase.num_parts):
        assert len(recipe.storage.names(job.answers(part).folder)) <= 1
    fetch_answers(recipe.storage, phase, processor)
    assert num_requests() == 0  # The table is up to date.
    fetch_answers(recipe.storage, phase, processor, retry=Retry())
    assert num_requests() == 2 * (len(rows) - len(answered))


@pytest.mark.usefixtures("ray_session")
def test_too_few_gpus_are_reported_at_once(recipe: ImageRecipe) -> None:
    caption = Caption(engine="vllm", model="m", engine_kwargs={"tensor_parallel_size": 4})
    phase = make_phase(recipe, materialize, caption)
    # Each of the two engines needs four GPUs, but the test's cluster has none.
    with pytest.raises(ConfigError, match="needs 2 workers with 0 CPUs and 4 GPUs, but only 0 fit"):
        answer_with_vllm(Vllm(engines=2), recipe.storage, phase)


@pytest.mark.integration
def test_duplicate_images_have_their_own_answers(recipe: ImageRecipe) -> None:
    recipe = replace(recipe, sources=(replace(recipe.sources[0], part_rows=100),))
    caption = Caption(engine="vllm", model="m", prompt="Say it.")
    phase = make_phase(recipe, materialize, caption)

    def questions() -> list[dict[str, Any]]:
        worker = Questions(make_job(recipe.storage, phase))
        parts = range(phase.num_parts)
        tasks = [pa.table({"part": [p], "index": [0], "num_tasks": [1]}) for p in parts]
        return pa.concat_tables([table for task in tasks for table in worker(task)]).to_pylist()

    # The part contains copies of `coffee.png` and `astronaut.png` with other names.
    all_questions = questions()
    # Copies have the same request key, so there are fewer keys than questions.
    assert len({(q["folder"], q["key"]) for q in all_questions}) < len(all_questions)
    tokens = {"num_tokens": 3, "num_prompt_tokens": 7}
    answers = [q | tokens | {"text": f"It is {q['sample_id']}."} for q in all_questions]
    # If one copy has an answer, the others still need theirs.
    # The dictionary keeps only one answer per key.
    first_answers = list({q["key"]: q for q in answers}.values())
    keep_answers(pa.Table.from_pylist(first_answers), recipe.storage)
    unanswered_ids = {q["sample_id"] for q in all_questions} - {
        q["sample_id"] for q in first_answers
    }
    assert {q["sample_id"] for q in questions()} == unanswered_ids != set()

    def captions(batch_rows: int) -> list[dict[str, Any]]:
        pool = replace(phase.pool, batch_rows=batch_rows)
        worker = UnitWorker(make_job(recipe.storage, replace(phase, pool=pool)))
        units = (
            {"part": n, "start": 0, "num_rows": pool.unit_rows, "batch_rows": batch_rows}
            for n in range(phase.num_parts)
        )
        tables = [table for unit in units for table in worker.compute(unit).computed]
        return pa.concat_tables(tables).select(["sample_id", "text", "error"]).to_pylist()

    # With batches of 1 or of 64 rows, exactly the unanswered copies fail.
    unbatched_captions = captions(1)
    assert {row["sample_id"] for row in unbatched_captions if row["error"]} == unanswered_ids
    assert captions(64) == unbatched_captions

    # After all answers are stored, no question remains, and each copy has its own text.
    keep_answers(pa.Table.from_pylist(answers), recipe.storage)
    assert questions() == []
    assert {row["text"] for row in captions(64)} == {q["text"] for q in answers}


def test_only_matching_failed_rows_start_the_engine(
    recipe: ImageRecipe, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine_starts: list[Caption] = []
    monkeypatch.setattr(vllm_module, "require_vllm", lambda caption, vllm: None)
    monkeypatch.setattr(vllm_module, "vllm_processor", lambda c, vllm: engine_starts.append(c))
    monkeypatch.setattr(vllm_module, "fetch_answers", lambda *rest: None)
    phase = make_phase(recipe, materialize, Caption(engine="vllm", model="m"))
    answer_with_vllm(VLLM, recipe.storage, phase, Retry(stage="load"))
    assert len(engine_starts) == 1  # The table does not exist yet.
    record = materialize(recipe.storage, phase)
    assert record.num_failed  # The rows fail with `not_answered`.

    # Retries of other errors do not start the engine.
    for retry in (None, Retry(stage="load"), Retry(type="timeout")):
        answer_with_vllm(VLLM, recipe.storage, phase, retry)
    assert len(engine_starts) == 1

    # Each of these three retries matches the error.
    for retry in (Retry(), Retry(stage="caption"), Retry(type="not_answered")):
        answer_with_vllm(VLLM, recipe.storage, phase, retry)
    assert len(engine_starts) == 4

    # A changed phase starts the engine regardless of the retry.
    changed_phase = replace(phase, row_filter="others")
    answer_with_vllm(VLLM, recipe.storage, changed_phase, Retry(stage="load"))
    assert len(engine_starts) == 5


def test_engines_start_once_for_all_parts(
    recipe: ImageRecipe, monkeypatch: pytest.MonkeyPatch
) -> None:
    phase = MagicMock(num_parts=1_000, table="captions/photos")
    monkeypatch.setattr(vllm_module, "make_job", MagicMock())
    # The patched dataset is the list of parts, so the call shows which parts it covers.
    monkeypatch.setattr(vllm_module, "_question_dataset", lambda job, parts, workers: parts)
    processor = MagicMock()
    fetch_answers(recipe.storage, phase, processor, retry=Retry())
    processor.assert_called_once_with(list(range(1_000)))


def test_failures_are_counted_and_not_stored(tmp_path: Path) -> None:
    # The first row has a long error of the engine. The second has neither an error nor a key.
    failed = pa.table({"__inference_error__": ["out of memory " * 99, ""], "key": ["k", None]})
    counts = keep_answers(failed, Storage(str(tmp_path))).to_pylist()
    # The error message is truncated to 300 characters.
    assert [(row["kept"], row["failed"], len(row["message"])) for row in counts] == [(0, 1, 300)]
    assert not list(tmp_path.iterdir())
