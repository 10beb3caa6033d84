"""Applies a history to a real workspace and to the model, and compares them after each step.

An operation is a tuple with the name and the arguments of a method of `Inputs` or `Replay`. A
*step* consists of one or more changes and the run after them.
"""

import shutil
from collections import Counter
from pathlib import Path
from typing import NamedTuple

from tests.pipelines.histories import media
from tests.pipelines.histories.driver import (
    FINISHED,
    FINISHED_CONTENTS,
    MIXTURE,
    NOTHING_TO_WRITE,
    PACKS,
    Driver,
    decode_document,
    small_limits,
)
from tests.pipelines.histories.inputs import LAYOUTS, Inputs
from tests.pipelines.histories.model import SPLITS, Document, Model, assert_equal

EXPORT_FORMATS = {
    "image": ("folder", "webdataset", "parquet"),
    "pair": ("folder", "parquet"),
    "text": (),
}


class History(NamedTuple):
    layout: str
    operations: list[tuple]


def replay(history: History, folder: Path, counts: Counter | None = None) -> None:
    """Run a history in an empty folder, and add its finished operations to ``counts``.

    Any exception gets a note with the code that repeats the history up to the failure.
    """
    inputs = Inputs(LAYOUTS[history.layout])
    commands = Replay(folder, inputs)
    media.scored_ids.clear()
    with small_limits():
        for number, (name, *arguments) in enumerate(history.operations, start=1):
            try:
                getattr(inputs if hasattr(inputs, name) else commands, name)(*arguments)
            except Exception as error:
                lines = "".join(f"    {line},\n" for line in history.operations[:number])
                error.add_note(f"replay(History({history.layout!r}, [\n{lines}]), tmp_path)")
                raise
            if counts is not None:
                counts[name] += 1


class Replay:
    """The operations that use the workspace."""

    def __init__(self, folder: Path, inputs: Inputs) -> None:
        self.driver = Driver(folder, inputs)
        self.model = Model(inputs)
        self.formats = EXPORT_FORMATS[inputs.layout.media]
        self.outputs = self._read_outputs()
        self.uses_stored_tokens = False
        self.driver.write_finished_dataset()

    def _read_outputs(self) -> dict[tuple[str, str], list[Document]]:
        """Return the documents of all packs and exports, by name or format, and by split."""
        outputs = {}
        for split in SPLITS:
            for name in (PACKS, MIXTURE):
                outputs[name, split] = self.driver.read_packs(name, split)
            for format in self.formats:
                outputs[format, split] = self.driver.read_export(format, split)
        return outputs

    def _check_workspace(self, written: str = "") -> None:
        """Check the views, and that all packs and exports except ``written`` are unchanged."""
        self.model.check_run(self.driver.read_results(), media.scored_ids)
        media.scored_ids.clear()
        before = self.outputs
        self.outputs = self._read_outputs()
        for (name, split), documents in self.outputs.items():
            if name != written:
                assert_equal(f"untouched {name} ({split})", documents, before[name, split])

    def _check_refusal(self, error: str, splits: tuple[str, ...]) -> None:
        """A command may only fail because one of these splits is empty."""
        assert not all(map(self.model.documents, splits)), error
        assert any(message in error for message in NOTHING_TO_WRITE), error

    def _check_packs(self, error: str, allow_outdated: bool = False) -> None:
        self._check_workspace(written=PACKS)
        splits = SPLITS if self.model.settings.holds_out else ("train",)
        if error:
            self._check_refusal(error, splits)
        # The training packs are written even if no sample is left for validation.
        if not error or self.model.documents("train"):
            documents = self.outputs[PACKS, "train"]
            self.model.check_documents("packs", "train", documents, allow_outdated)
        if not error and "validation" in splits:
            self.model.check_documents("packs", "validation", self.outputs[PACKS, "validation"])

    def _count_packed(self) -> Counter:
        documents = self.driver.read_packed_documents(PACKS)
        return Counter((document.doc_id, decode_document(document)) for document in documents)

    def curate(self) -> None:
        self.driver.write_inputs()
        self.driver.run_command("curate", "--allow-empty")
        self._check_workspace()

    def pack(self, option: str) -> None:
        """Pack with an option such as "outdated=stop". After a stop, remove outdated documents."""
        self.driver.write_inputs()
        error = self.driver.try_command("pack", f"pack.{option}", "--allow-empty")
        if option == "outdated=stop" and "pack.outdated" in error:
            before = self._count_packed()
            error = self.driver.try_command("pack", "pack.outdated=remove", "--allow-empty")
            # A document also changes with a shared caption that none of its copies uses.
            if not (error or self.model.shares_captions):
                assert before - self._count_packed(), "pack stopped without outdated documents"
        self._check_packs(error, allow_outdated=option == "outdated=keep")

    def compact(self) -> None:
        self.driver.write_inputs()
        self._check_packs(self.driver.try_command("workspace compact", "pack.outdated=remove"))

    def mix(self) -> None:
        self.driver.write_inputs()
        self.driver.write_mixture(self.uses_stored_tokens)
        error = self.driver.try_command("pack", recipe=MIXTURE)
        self._check_workspace(written=MIXTURE)
        if error:
            self._check_refusal(error, ("train",))
            return
        documents = self.outputs[MIXTURE, "train"]
        own = [document for document in documents if document.content not in FINISHED_CONTENTS]
        self.model.check_documents(MIXTURE, "train", own)
        self.model.check_documents(MIXTURE, "validation", self.outputs[MIXTURE, "validation"])
        epochs = [documents.count(Document(content)) for content in FINISHED_CONTENTS]
        assert any(epochs), "the mixture lacks the finished texts"
        assert max(epochs) - min(epochs) <= 1, f"finished texts: {epochs}"

    def export(self, format: str) -> None:
        self.driver.write_inputs()
        self.driver.run_command("curate", "--allow-empty")
        folder = str(self.driver.export_folder(format))
        error = self.driver.try_command("export", "--format", format, "--output", folder)
        self._check_workspace(written=format)
        if error:
            self._check_refusal(error, ("train",))
            return
        for split in SPLITS:
            self.model.check_documents("export", split, self.outputs[format, split])

    def delete_exported_file(self, format: str) -> None:
        for path in self.driver.list_export(format, "train")[:1]:
            path.unlink()
        self.outputs = self._read_outputs()

    def delete_finished_documents(self) -> None:
        """Delete the documents of the finished dataset, as a user does to save space."""
        self.driver.run_command("run", recipe=FINISHED)
        shutil.rmtree(self.driver.storage.path(f"documents/{FINISHED}"))
        self.uses_stored_tokens = True

    def collect_garbage(self) -> None:
        self.driver.run_command("workspace gc", "--days", "0")
        assert_equal("outputs after gc", self._read_outputs(), self.outputs)

    def label(self, file: str, index: int, value: bool) -> None:
        sample = self.model.find_sample(file, index)
        if sample is not None:
            self.driver.save_label(sample.id, value)
            self.model.labels[sample.id] = value

    def forget(self, file: str, index: int, with_copies: bool) -> None:
        """Forget a row, first without options. If it has duplicates, the command must stop."""
        sample = self.model.find_sample(file, index)
        if sample is None:
            return
        request = ("forget", "--where", f"sample_id = '{sample.id}'")
        error = self.driver.try_command(*request)
        assert error or self.model.duplicates_of(sample) == [sample], "forget did not ask"
        if error:
            # It may also ask about deleted rows that earlier versions and packs still contain.
            assert_equal("outputs after a refusal", self._read_outputs(), self.outputs)
            choice = "--with-copies" if with_copies else "--keep-copies"
            self.driver.run_command(*request, choice, "--yes")
        self.model.forget(sample, with_copies)
        self._check_removal()

    def _check_removal(self) -> None:
        """The forgotten contents have left all outputs, and all other samples have stayed."""
        remaining = set(map(self.model.document_of, self.model.samples))
        remaining.update(map(Document, FINISHED_CONTENTS))
        before = self.outputs
        self.outputs = self._read_outputs()
        for (name, split), documents in self.outputs.items():
            self.model.check_forgotten(name, documents)
            lost = Counter(before[name, split]) - Counter(documents)
            assert_equal(f"other documents lost from {name}", remaining & lost.keys(), set())
