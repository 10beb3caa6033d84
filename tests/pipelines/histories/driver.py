"""Writes the inputs of a history to files, runs commands, and decodes what they have written."""

import hashlib
import io
import json
import os
import re
import signal
import tarfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import deltalake
import pyarrow as pa
import pyarrow.parquet as pq

import nextscale
from nextscale.infra.sequence.segments import Text
from nextscale.infra.sql import catalog, databases
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.infra.tables.records import load_record
from nextscale.pipelines.decisions.duplicates import blocks
from nextscale.pipelines.engine import session
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.sources import file_groups
from nextscale.pipelines.sources.labels import load_labels, save_labels
from nextscale.pipelines.stages.index_sources.overrides import save_overrides
from nextscale.pipelines.stages.pack import write_packs, write_shards
from nextscale.tokenize_offline import text
from nextscale.tools.commands import cli
from tests.pipelines.histories import media, scanner
from tests.pipelines.histories.inputs import JUNK, Inputs, Item, Row, Settings, input_of
from tests.pipelines.histories.model import CAP, MAX_REPEATS, Document, Sample
from tests.pipelines.histories.questions import CLIP_MODEL, CLIP_PROMPT
from tests.pipelines.projects import delete_export
from tests.pipelines.skipped_summaries import skip_summaries

DATASET = "main"
COPY = "copy"  # This dataset has the recipe of the main one, with another rule.
FINISHED = "finished"  # This dataset of texts never changes, and is the rest of the mixture.
FINISHED_CONTENTS = range(5000, 5008, 2)
MIXTURE = "mixture"
PACKS = f"{DATASET}-{media.LEVEL}"
STAGES = ("pretraining", "fine_tuning")
NOTHING_TO_WRITE = ("no documents", "no document for training", "selects none", "no copy of any")
NOT_UNIQUE = "is not unique"
REFERENCE = "reference"
OUTAGE = "has not answered for"
LARGE_REDO = "would redo"

_REFUSALS = (
    *NOTHING_TO_WRITE,
    NOT_UNIQUE,
    OUTAGE,
    "pack.outdated",
    "--yes",
    "--with-copies",
    "no sample matches",
)
_TOPIC = "metadata->>'subject'"
_BALANCES = {
    None: None,
    "cap": {"by": _TOPIC, "cap": CAP},
    "target": {"by": _TOPIC, "target": {"common": 0.5, "rare": 0.5}, "max_repeats": MAX_REPEATS},
}
_PACKING = {"packing": {"tokens_per_pack": 128}, "drop_captions": 0}
_TOKENS = {
    "tokenizer": {"use": f"{media.__name__}:ContentTokenizer"},
    # Noise would turn the code of one content into that of another.
    "tokenize": {"operator": {"level": media.LEVEL, "rate": 0, "condition_rate": 0}},
}
_MODEL = {"hidden_size": 8, "intermediate_size": 8, "num_layers": 1}
_MODEL |= {"num_heads": 1, "num_kv_heads": 1, "head_dim": 8}


@contextmanager
def small_limits() -> Iterator[None]:
    """Give a dozen rows several parts and shards, and skip work that cannot change results."""
    changes = (
        (file_groups, "MIN_PART_ROWS", 3),
        (blocks, "GROUP_ROWS", 4),
        (write_packs, "PACKS_PER_SHARD", 2),
        (write_shards, "PACKS_PER_SHARD", 2),
        (session, "MIN_SECONDS", float("inf")),
        (session, "has_local_gpus", lambda: False),
        (databases, "machine_limits", lambda: ("1GB", 1)),
        (os, "fsync", lambda descriptor: None),
    )
    with skip_summaries(), ExitStack() as stack:
        for owner, name, value in changes:
            stack.enter_context(patch.object(owner, name, value))
        yield


class Driver:
    """A folder with the source, the recipes, the workspace and the exports of one history."""

    def __init__(self, root: Path, inputs: Inputs, server_url: str) -> None:
        self.root = root
        self.server_url = server_url
        self.inputs = inputs
        self.layout = inputs.layout
        self.storage = Storage(str(root / "workspace"))
        self.near_kind = "near_text" if self.layout.media == "text" else "perceptual"
        self.written: dict[str, bytes] = {}
        self.written_versions: list[pa.Table] = []  # These belong to the Delta table.
        self.clock_s = 1_700_000_000
        self.image_numbers: dict[str, dict[int, int]] = {}  # The keys are folder and content.
        self.output = ""  # This is what the last command has printed.

    def try_command(self, command: str, *options: str, recipe: str = DATASET) -> str:
        """Run a command in this process. Return its output if it has refused, and otherwise ""."""
        output = io.StringIO()
        with redirect_stdout(output), redirect_stderr(output):
            status = cli.main([*command.split(), str(self.root / f"{recipe}.yaml"), *options])
        self.output = output.getvalue()
        if status == 128 + signal.SIGINT:
            raise KeyboardInterrupt
        if not status:
            return ""
        if LARGE_REDO in self.output:  # In so small a dataset, a few samples are a large part.
            if command in ("curate", "pack"):
                return self.try_command(command, *options, "--yes", recipe=recipe)
            self.try_command("pack", *options, "--allow-empty", "--yes", recipe=recipe)
            return self.try_command(command, *options, recipe=recipe)
        error = f"{command} failed: {output.getvalue()}"
        assert any(message in error for message in _REFUSALS), error
        return error

    def run_command(self, command: str, *options: str, recipe: str = DATASET) -> None:
        error = self.try_command(command, *options, recipe=recipe)
        assert not error, error

    def write_inputs(self) -> None:
        """Write the recipe, and the files of the source that have changed."""
        files = {}
        for file, rows in self.inputs.files.items():
            files |= self._encode_file(file, rows)
        files = {f"source/{name}": data for name, data in files.items()} | self._encode_others()
        for name in self.written.keys() - files.keys():
            (self.root / name).unlink()
        self.clock_s += 1
        for name, data in files.items() - self.written.items():
            path = self.root / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(data)
            os.utime(path, (self.clock_s, self.clock_s))
        self.written = files
        self._write_recipe(DATASET, self._create_recipe(self.inputs.settings))

    def write_copy(self, min_quality: int) -> None:
        """Write the main recipe under the name of another dataset, with another threshold."""
        settings = replace(self.inputs.settings, min_quality=min_quality)
        self._write_recipe(COPY, self._create_recipe(settings) | {"dataset": COPY})

    def _encode_others(self) -> dict[str, bytes]:
        """Return the files of the joins and of the reference, and update the Delta table."""
        inputs = self.inputs
        rows = [
            {"name": name, "new": [caption, f"{JUNK} {name}."]}
            for name, caption in inputs.published.items()
        ]
        table = pa.Table.from_pylist(rows)
        if rows and inputs.settings.publishes_in_delta and [table] != self.written_versions[-1:]:
            deltalake.write_deltalake(self.root / "published", table, mode="overwrite")
            self.written_versions.append(table)

        names = {row.name for rows in inputs.files.values() for row in rows if row.name}
        subset = [{"name": name} for name in sorted(names - inputs.left_out)]
        files = {"published.jsonl": _encode_lines(rows), "subset.jsonl": _encode_lines(subset)}
        for content in inputs.references:
            if self.layout.media == "text":
                text = {"text": media.create_text(content)}
                files[f"{REFERENCE}/{content}.jsonl"] = _encode_lines([text])
            else:
                files[f"{REFERENCE}/{content}.png"] = media.create_image(content)
        return files

    def _encode_file(self, file: str, rows: list[Row]) -> dict[str, bytes]:
        records = [self._create_record(row) for row in rows]
        if self.layout.has_named_files:
            files = {}
            for record in records:
                stem = record["name"]
                files[f"{stem}.png"] = record.pop("image")
                files[f"{stem}.txt"] = record.pop("caption").encode()
                files[f"{stem}.json"] = json.dumps(record).encode()
            if self.layout.kind == "webdataset":
                return {f"{file}.tar": _encode_tar(files)}
            return {f"{file}/{name}": data for name, data in files.items()}
        if self.layout.has_paths:
            numbers = self.image_numbers.setdefault(file, {})
            files = {}
            for row, record in zip(rows, records, strict=True):
                name = f"{numbers.setdefault(row.content, len(numbers))}.png"
                files[f"{file}/{name}"] = record["image"]
                record["image"] = name
            return files | {f"{file}/rows.jsonl": _encode_lines(records)}
        if self.layout.kind == "jsonl":
            return {f"{file}.jsonl": _encode_lines(records)}
        buffer = io.BytesIO()
        pq.write_table(pa.Table.from_pylist(records), buffer, row_group_size=3)
        return {f"{file}.parquet": buffer.getvalue()}

    def _create_record(self, row: Row) -> dict:
        record = {"name": row.name, "subject": row.topic}
        if self.layout.media == "text":
            return record | {"text": media.create_text(row.content), "note": row.caption}
        if self.layout.media == "pair":
            record["before"] = media.create_image(input_of(row.content))
        return record | {"image": media.create_image(row.content), "caption": row.caption}

    def _create_recipe(self, settings: Settings) -> dict:
        source = {"name": "source", "kind": self.layout.kind, "path": "source"}
        source |= {"part_files": 2, "part_rows": 6}
        if self.layout.has_key_column:
            source["key_column"] = "name"
        if self.layout.media == "pair":
            source["columns"] = {"images": ["before", "image"], "instruction": "caption"}

        source["annotations"] = []
        by_name = {"by": "id", "column": "name", "id_column": "name"}
        if settings.has_subset:
            source["annotations"].append({"path": "../subset.jsonl", "subset": True} | by_name)
        if settings.joins_captions:
            path = "../published" if settings.publishes_in_delta else "../published.jsonl"
            caption = {} if self.layout.media == "text" else {"caption_column": "new"}
            source["annotations"].append({"path": path} | caption | by_name)
        sources = [source]
        if self.inputs.references:
            kind = "jsonl" if self.layout.media == "text" else "folder"
            sources.append({"name": REFERENCE, "kind": kind, "path": REFERENCE, "reference": True})

        scores = {"use": f"{media.__name__}:ContentScores", "offset": settings.quality_offset}
        column = {"column": "bytes" if self.layout.media == "text" else "image"}
        gated = {"name": "gated", "operators": [{"use": f"{media.__name__}:GatedScores"} | column]}
        gated |= {"gate": "rules" if settings.has_gate else None, "all_images": False}
        if self.layout.media == "text":
            operators = ["minhash", scores | column]
            near = {"threshold": 0.5 if settings.finds_near_duplicates else 1.0}
            documents = {}
        else:
            operators = ["perceptual_hash", scores | column]
            near = {} if settings.finds_near_duplicates else {"max_difference": 1}
            documents = {"level": media.LEVEL}
        if self.layout.media == "image":
            documents["store_pixels"] = settings.stores_pixels

        rules = [{"name": "quality", "keep": f"quality >= {settings.min_quality}"}]
        if settings.rejects_duplicates:
            is_unique = f"NOT (exact_duplicate OR {self.near_kind}_duplicate)"
            rules.append({"name": "duplicate", "keep": is_unique})
        rules.append({"name": "junk", "keep": f"coalesce(caption, '') NOT LIKE '{JUNK}%'"})
        recipe = _TOKENS | {
            "media": self.layout.media,
            "dataset": DATASET,
            "sources": sources,
            "scores": [{"name": "all", "operators": operators, "all_images": False}, gated],
            "duplicates": {self.near_kind: near, "prefer": ["content"]},
            "decide": {"rules": rules, "balance": _BALANCES[settings.balance]},
            "hold_out": 0.3 if settings.holds_out else 0,
            "documents": documents,
            "pack": _PACKING,
        }
        if settings.model and self.layout.media == "image":
            recipe["captions"] = {"operator": self._ask(settings.model, prompt=settings.prompt)}
        if settings.model and self.layout.media == "pair":
            rubric = f"{settings.prompt}\nsharpness (1 to 5): Is the edit sharp?"
            judge = self._ask(settings.model, prompt=rubric, images=["input_image", "image"])
            gated["operators"].append({"use": "judge"} | judge)
        return recipe

    def _ask(self, model: str, **settings: object) -> dict:
        """Return the settings of an operator that asks the server."""
        server = {"engine": "openai", "base_url": self.server_url, "wait_s": 0.2}
        return server | {"model": model} | settings

    def _write_recipe(self, name: str, recipe: dict) -> None:
        limits = {} if recipe.get("kind") == "decoder_training" else {"max_lost": 1}
        tree = recipe | {"workspace": "workspace"} | limits
        (self.root / f"{name}.yaml").write_text(json.dumps(tree))

    def write_finished_dataset(self) -> None:
        lines = (json.dumps({"text": media.create_text(n)}) for n in FINISHED_CONTENTS)
        (self.root / "finished.jsonl").write_text("\n".join(lines))
        recipe = {
            "media": "text",
            "dataset": FINISHED,
            "sources": [{"name": FINISHED, "kind": "jsonl", "path": "finished.jsonl"}],
            "scores": [{"name": "all", "operators": ["minhash"]}],
        }
        self._write_recipe(FINISHED, _TOKENS | recipe)

    def write_mixture(self, uses_stored_tokens: bool) -> None:
        """Write a mixture with one epoch of the main dataset, and as many finished tokens."""
        main = {"name": DATASET, "share": 1, "recipe": f"{DATASET}.yaml"}
        finished = {"name": FINISHED, "share": 1, "max_epochs": 50}
        if uses_stored_tokens:
            finished["tokens"] = f"{FINISHED}-{media.LEVEL}"
        else:
            finished["recipe"] = f"{FINISHED}.yaml"
        recipe = {"kind": "mixture", "name": MIXTURE, "components": [main, finished]}
        self._write_recipe(MIXTURE, _PACKING | recipe)

    def write_item(self, item: Item) -> None:
        """Write the recipe of an item's dataset, and the item into a new folder of its source."""
        folder = self.root / item.media / f"delivery-{self.inputs.items.index(item)}"
        folder.mkdir(parents=True)
        is_video = item.media == "video"
        names = [f"{n}.{'mp4' if is_video else 'png'}" for n in range(len(item.contents))]
        for name, content in zip(names, item.contents, strict=True):
            create_file = media.create_video if is_video else media.create_image
            (folder / name).write_bytes(create_file(content))

        turns = {"user": "<image>" * len(names) + "What is this?", "assistant": item.caption}
        messages = [{"role": role, "content": words} for role, words in turns.items()]
        records = {
            "conversation": {"images": names, "messages": messages},
            "web": {"images": [*names, None], "texts": [*[None] * len(names), item.caption]},
            "video": {"video": names[0], "note": item.caption},
        }
        (folder / "rows.jsonl").write_text(json.dumps(records[item.media]))

        source = {"name": item.media, "kind": "jsonl", "path": item.media}
        recipe = {"media": item.media, "dataset": item.media, "sources": [source]}
        recipe |= {"documents": {"level": media.LEVEL}, "pack": _PACKING}
        if is_video:
            flow = {"method": "dis", "short_side": 128}
            recipe |= {"scores": [], "frames": {"min_frames": 1, "flow": flow}}
            texts = {"caption_prompt": CLIP_PROMPT, "caption_frames": 1, "between_frames": False}
            recipe["transitions"] = {"operator": self._ask(CLIP_MODEL, **texts)}
        self._write_recipe(item.media, _TOKENS | recipe)

    def train_in_stages(self) -> None:
        """Train on all packs of the main dataset, move the model, and tune it on other packs."""
        self.run_command("pack", "pack={}", recipe=FINISHED)
        num_packs = len(nextscale.open_packs(self.storage.path(f"packs/{PACKS}")))
        first, second = STAGES
        self._train(first, PACKS, steps=num_packs)
        checkpoint = self.root / first / f"checkpoints/step-{num_packs:08d}"
        assert cli.main(["model", "export", str(checkpoint), str(self.root / "model")]) == 0
        model = (self.root / "model").rename(self.root / "moved-model")
        self._train(second, f"{FINISHED}-{media.LEVEL}", steps=1, initialise_from=str(model))

    def _train(self, output: str, packs: str, **settings: object) -> None:
        settings |= {"kind": "decoder_training", "packs": self.storage.path(f"packs/{packs}")}
        settings |= {"output": output, "model": _MODEL, "zero_stage": 0, "micro_batches": 1}
        (self.root / "training.yaml").write_text(json.dumps(settings))
        self.run_command("train", recipe="training")

    def scan(self, name: str = "") -> dict[scanner.Marker, list[Path]]:
        """Return the markers in one export, or else in the workspace and in all exports."""
        if name:
            return scanner.scan(self.export_folder(name))
        return scanner.scan(self.root / "workspace", *self.root.glob("export-*"))

    def scan_answers(self) -> dict[scanner.Marker, list[Path]]:
        """Return the markers in the store of paid results."""
        return scanner.scan(self.root / "workspace/answers")

    def is_blocked(self, name: str | int) -> bool:
        """Return whether the takedown list has a sample id, or the image with a content."""
        if isinstance(name, int):
            name = hashlib.sha256(media.create_image(name)).hexdigest()
        return bool(forgotten.find(self.storage, [name]))

    def correct_caption(self, sample_id: str, caption: str) -> None:
        save_overrides(load_recipe(str(self.root / f"{DATASET}.yaml")), [sample_id], True, caption)

    def read_labelled_ids(self, name: str) -> set[str]:
        return set(load_labels(self.storage, DATASET, name))

    def save_label(self, sample_id: str, value: bool) -> None:
        save_labels(self.storage, DATASET, "good", {sample_id: value})

    def read_results(self, dataset: str = DATASET) -> list[Sample]:
        duplicates = {"exact": "duplicates_exact", "near": f"duplicates_{self.near_kind}"}
        own = f"WHERE dataset = '{dataset}'"
        # The queries contain the SQL of their views, because creating all views takes longer.
        definitions = catalog.make_views(self.storage, "duplicates results texts held_out")
        sql = {view.name: view.sql for view in definitions}
        queries = {kind: f"FROM ({sql[view]}) {own}" for kind, view in duplicates.items()}
        queries["results"] = f"FROM ({sql['results']}) {own}"
        queries["given"] = f"SELECT sample_id, text FROM ({sql['texts']}) WHERE origin = 'given'"
        if load_record(self.storage, f"held_out/{dataset}"):
            queries["held_out"] = f"FROM ({sql['held_out']}) {own}"
        with databases.borrow(self.storage, threads=1) as con:
            views = {
                name: con.sql(query).to_arrow_table().to_pylist() for name, query in queries.items()
            }
        roles = {row["sample_id"]: row["role"] for row in views.get("held_out", ())}
        given = {row["sample_id"]: row["text"] for row in views["given"]}
        labels = load_labels(self.storage, DATASET, "good")
        groups = {row["sample_id"]: {} for row in views["results"]}
        for kind in duplicates:
            for row in views[kind]:
                assert row["sample_id"] in groups, f"{kind} duplicates: unknown sample {row}"
                groups[row["sample_id"]][kind] = (row["duplicate_group"], row["group_size"])

        samples = []
        for result in views["results"]:
            if result["source"] == REFERENCE:
                continue
            id_ = result["sample_id"]
            fields = json.loads(result["metadata"] or "{}")
            caption = fields.get("note") or given.get(id_)
            file = re.search(r"(month-\d+/)?file-\d+", result["location"] or "")
            sample = Sample(
                id=id_,
                file=file and file[0],
                row=Row(fields.get("name"), result["content"], caption, fields.get("subject")),
                quality=result["quality"],
                status=result["status"],
                reason=result["failed_type" if result["status"] == "failed" else "reason"],
                repeats=result["repeats"],
                groups=groups[id_],
                role=roles.get(id_),
                label=labels.get(id_),
                caption=result["caption"] or fields.get("new", [None])[0],
                scored_caption=result["scored_caption"],
                verdict=result.get("judge_reasons"),
            )
            samples.append(sample)
        return samples

    def read_packed_documents(self, table: str) -> list:
        """Return the documents of ``packs/<table>``, as a trainer receives them."""
        if load_record(self.storage, f"packs/{table}") is None:
            return []
        packs = nextscale.open_packs(self.storage.path(f"packs/{table}"))
        return [document for n in range(len(packs)) for document in packs[n].documents]

    def read_packs(self, name: str, split: str) -> list[Document]:
        table = name if split == "train" else f"{name}-validation"
        return [decode_document(document) for document in self.read_packed_documents(table)]

    def export_folder(self, format: str) -> Path:
        return self.root / f"export-{format}"

    def list_export(self, format: str, split: str) -> list[Path]:
        """Return the files of an export that contain the images of a split."""
        suffix = {"folder": "png", "parquet": "parquet", "webdataset": "tar"}[format]
        folder = "data" if split == "train" and format != "folder" else split
        return sorted(self.export_folder(format).glob(f"{folder}/*.{suffix}"))

    def export_tag(self, tag: str) -> set[Document] | None:
        """Export a tag anew. Return None if it refuses for want of samples or their files."""
        folder = self.root / "tagged"
        delete_export(folder, self.storage.root)
        output = io.StringIO()
        recipe = f"{self.root / DATASET}.yaml@{tag}"
        with redirect_stdout(output), redirect_stderr(output):
            status = cli.main(["export", recipe, "--format", "parquet", "--output", str(folder)])
        if status:
            reasons = (*NOTHING_TO_WRITE, ": restore ")
            assert any(reason in output.getvalue() for reason in reasons), output.getvalue()
            return None
        paths = folder.glob("[!_]*/*.parquet")
        rows = (row for path in paths for row in pq.read_table(path).to_pylist())
        return {Document(media.read_image(row["image"]["bytes"]), row["caption"]) for row in rows}

    def read_export(self, format: str, split: str) -> list[Document]:
        examples = []
        for path in self.list_export(format, split):
            if format == "folder":
                examples.append((path.read_bytes(), path.with_suffix(".txt").read_text()))
            elif format == "parquet":
                rows = pq.ParquetFile(path).read().to_pylist()
                examples += [(row["image"]["bytes"], row["caption"]) for row in rows]
            else:
                examples += _read_tar(path)
        return [
            Document(media.read_image(image), captions.splitlines()[0])
            for image, captions in examples
        ]


def _encode_lines(records: list[dict]) -> bytes:
    return "\n".join(map(json.dumps, records)).encode()


def _encode_tar(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            tar.addfile(member, io.BytesIO(data))
    return buffer.getvalue()


def _read_tar(path: Path) -> list[tuple[bytes, str]]:
    with tarfile.open(path) as tar:
        files = {member.name: tar.extractfile(member).read() for member in tar}
    stems = [name.removesuffix(".jpg") for name in files if name.endswith(".jpg")]
    return [(files[f"{stem}.jpg"], files[f"{stem}.txt"].decode()) for stem in stems]


def decode_document(document) -> Document:
    """Return what the text ids and the codes of a packed document contain."""
    words = ""
    contents = []
    for segment in document.segments:
        if isinstance(segment, Text):
            words += text.load().decode(segment.ids.tolist()).removesuffix(text.END_OF_TEXT)
        else:
            contents.append(int(segment.target_codes[0]))
    if not contents:
        return Document(media.read_text(words))
    *inputs, output = contents
    expected_inputs = [input_of(output)] if document.task == "edit" else []
    assert inputs == expected_inputs, f"wrong input images: {contents}"
    return Document(output, words)
