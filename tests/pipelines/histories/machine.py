"""A Hypothesis state machine that draws random histories.

The machine only changes `Inputs`, and `replay` then applies its operations to a workspace. A step
takes about half a second there, which is too slow for shrinking and for the many short or similar
examples that Hypothesis tries.
"""

from unittest.mock import patch

import hypothesis
from hypothesis import strategies as st
from hypothesis.internal.conjecture.providers import HypothesisProvider
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)

from tests.pipelines.histories.inputs import LAYOUTS, Inputs, family_of
from tests.pipelines.histories.replay import EXPORT_FORMATS, History

SETTINGS = {
    "quality_offset": (0, 2),
    "min_quality": (0, 1, 2),
    "finds_near_duplicates": (True, False),
    "rejects_duplicates": (True, False),
    "balance": (None, "cap", "target"),
    "holds_out": (False, True),
    "has_gate": (True, False),
    "joins_captions": (False, True),
    "has_subset": (False, True),
    "stores_pixels": (False, True),
    "publishes_in_delta": (False, True),
    "model": ("first", "second", None),
    "prompt": ("Use this hint: {caption}", "Be brief.", "Be precise."),
}
PACK_OPTIONS = (
    *["outdated=stop", "outdated=remove"] * 2,
    "outdated=keep",
    "outdated=rebuild",
    "mode=rebuild",
)
MIN_ROWS = 7  # Nothing is deleted from a smaller source.
MAX_FILES = 6
NUM_CANDIDATES = 8  # Hypothesis draws this many examples for one history.


class HistoryMachine(RuleBasedStateMachine):
    """Each rule makes one change, which is usually followed by a run."""

    def __init__(self, layout: str, may_train: bool) -> None:
        super().__init__()
        self.may_train = may_train
        self.inputs = Inputs(LAYOUTS[layout])
        self.operations: list[tuple] = []
        self.step_ends: list[int] = []  # The number of operations after each run.
        self.unused_files = [f"file-{number:02d}" for number in range(300)]
        self.removed_contents: list[int] = []
        self.seen_rows: dict = {}  # The keys are all rows that a run has seen, in order.
        self.corrections: list[str] = []

    def choose(self, values):
        return self.data.draw(st.sampled_from(list(values)))

    def choose_file(self) -> str:
        return self.choose(self.inputs.files)

    def choose_new_file(self) -> str:
        file = self.choose(self.unused_files)
        self.unused_files.remove(file)
        return file

    def choose_row(self) -> tuple[str, int]:
        file = self.choose_file()
        return file, self.choose(range(len(self.inputs.files[file])))

    @property
    def rows(self) -> list:
        return [row for rows in self.inputs.files.values() for row in rows]

    @property
    def is_up_to_date(self) -> bool:
        return self.step_ends[-1:] == [len(self.operations)]

    @property
    def uses_server(self) -> bool:
        return self.inputs.layout.media != "text" and self.inputs.settings.model is not None

    def record(self, name: str, *arguments) -> None:
        self.operations.append((name, *arguments))
        if hasattr(self.inputs, name):
            getattr(self.inputs, name)(*arguments)

    def run(self, command: str) -> None:
        if command == "pack":
            self.record("pack", self.choose(PACK_OPTIONS))
        elif command == "export":
            self.record("export", self.export_format)
        else:
            self.record(command)
        self.step_ends.append(len(self.operations))
        self.seen_rows |= dict.fromkeys(self.rows)

    def change(self, name: str, *arguments) -> None:
        """Record a change. Without a run after it, the next run sees several changes at once."""
        self.record(name, *arguments)
        command = self.choose([*self.commands, "curate", "curate", None, None])
        if command:
            self.run(command)

    def choose_setting(self, *settings: str) -> tuple[str, object]:
        """Return the name of one of these settings, and another value for it."""
        name = self.choose(settings)
        current = getattr(self.inputs.settings, name)
        values = (value for value in SETTINGS[name] if value != current)
        return name, self.choose(values)

    def change_one_of(self, *settings: str) -> None:
        self.change("change_setting", *self.choose_setting(*settings))

    def record_new_questions(self) -> None:
        if len(self.inputs.files) < MAX_FILES and self.choose([False, True]):
            self.record("add_file", self.choose_new_file(), 4)
        else:
            self.record("change_setting", *self.choose_setting("model", "prompt"))

    def finish_work(self) -> None:
        """Run with the same inputs, because the model only learns from runs what an id contains."""
        if self.choose([True, False]):
            self.record("collect_garbage", self.choose([True, False]))
        self.run(self.choose([*self.commands, "curate", "curate", "compact"]))

    @initialize(data=st.data(), has_mixture=st.sampled_from([False, False, True]))
    def create_source(self, data, has_mixture):
        self.data = data
        self.commands = ["pack", "mix" if has_mixture else "pack"]
        formats = EXPORT_FORMATS[self.inputs.layout.media]
        if formats:
            self.export_format = self.choose(formats)
            self.commands.append("export")
        for _ in range(3):
            self.record("add_file", self.choose_new_file(), 3)
        # The source starts with an exact duplicate and a near-duplicate.
        for content in (self.rows[0].content, self.rows[1].content + 1):
            self.record("add_row", *self.choose_row(), {"content": content})
        for row in self.rows[::2]:
            self.record("publish_caption", row.name)
        self.record("toggle_in_subset", self.choose(self.rows).name)
        for name in ("balance", "holds_out", "joins_captions", "has_subset", "prompt"):
            self.record("change_setting", name, self.choose(SETTINGS[name]))
        self.record("change_setting", "model", "first")
        self.run(self.choose(self.commands))

    @precondition(lambda self: len(self.inputs.files) < MAX_FILES)
    @rule(num_rows=st.integers(1, 4))
    def add_file(self, num_rows):
        self.change("add_file", self.choose_new_file(), num_rows)

    @rule()
    def replace_file(self):
        self.change("replace_file", self.choose_file(), 3)

    @rule()
    def rename_file(self):
        self.change("rename_file", self.choose_file(), self.choose_new_file())

    @rule(month=st.integers(1, 2))
    def move_to_subfolder(self, month):
        self.change("move_to_subfolder", f"month-{month}")

    @precondition(lambda self: len(self.rows) > MIN_ROWS)
    @rule(num_files=st.integers(2, 4))
    def reshard(self, num_files):
        self.change("reshard", [self.choose_new_file() for _ in range(num_files)])

    @precondition(lambda self: len(self.inputs.files) > 2 and len(self.rows) > MIN_ROWS)
    @rule()
    def delete_file(self):
        self.change("delete_file", self.choose_file())

    @precondition(lambda self: self.inputs.layout.kind != "folder")
    @rule()
    def reorder_rows(self):
        self.change("reorder_rows", self.choose_file())

    @rule()
    def add_row(self):
        """Add new media, an exact duplicate or a near-duplicate."""
        content = self.choose(self.rows).content
        values = self.choose([{}, {"content": content}, {"content": content ^ 1}])
        self.change("add_row", *self.choose_row(), values)

    @precondition(lambda self: self.removed_contents)
    @rule()
    def upload_again(self):
        self.change("add_row", *self.choose_row(), {"content": self.choose(self.removed_contents)})

    @precondition(lambda self: not self.inputs.layout.has_named_files)
    @rule()
    def add_invalid_key(self):
        """Add a row without a name, or with that of another row, as if ids started again."""
        name = self.choose([None, self.choose(self.rows).name])
        self.change("add_row", *self.choose_row(), {"name": name})

    @precondition(lambda self: not self.inputs.layout.has_named_files)
    @rule()
    def repeat_row(self):
        self.change("repeat_row", *self.choose_row(), self.choose_file())

    @rule()
    def move_row(self):
        self.change("move_row", *self.choose_row(), self.choose_file())

    @rule(column=st.sampled_from(["content", "name"]))
    def replace_or_rename_row(self, column):
        self.change("edit_row", *self.choose_row(), column)

    @rule(column=st.sampled_from(["caption", "topic"]))
    def edit_metadata(self, column):
        self.change("edit_row", *self.choose_row(), column)

    @precondition(lambda self: len(self.rows) > MIN_ROWS)
    @rule()
    def delete_row(self):
        file, index = self.choose_row()
        self.removed_contents.append(self.inputs.files[file][index].content)
        self.change("delete_row", file, index)

    @rule()
    def publish_caption(self):
        self.change("publish_caption", self.choose(row.name for row in self.rows if row.name))

    @rule()
    def change_subset(self):
        names = [row.name for row in self.rows if row.name]
        outside = [name for name in names if name in self.inputs.left_out]
        self.change("toggle_in_subset", self.choose(outside if len(outside) > 2 else names))

    @rule()
    def change_joins(self):
        self.change_one_of("joins_captions", "has_subset", "publishes_in_delta")

    @precondition(lambda self: self.inputs.layout.media != "pair")
    @rule()
    def add_reference(self):
        """Add a copy or a near-duplicate of a row to the reference, if it has none yet."""
        content = self.choose(self.rows).content ^ self.choose([0, 1])
        if family_of(content) not in map(family_of, self.inputs.references):
            self.change("add_reference", content)

    @precondition(lambda self: self.is_up_to_date and self.inputs.settings.has_subset)
    @rule()
    def forget_left_out(self):
        self.change("forget_left_out")

    @rule()
    def change_rules(self):
        self.change_one_of("min_quality", "rejects_duplicates", "quality_offset", "has_gate")

    @precondition(lambda self: self.inputs.layout.media != "text")
    @rule(changes_back=st.booleans())
    def change_question(self, changes_back):
        self.change_one_of("model", "prompt")
        if changes_back:
            self.change("undo_setting")

    @precondition(lambda self: self.uses_server)
    @rule(num_answers=st.integers(1, 3))
    def stop_in_outage(self, num_answers):
        self.record_new_questions()
        self.record("curate_until_outage", num_answers)
        self.finish_work()

    @rule()
    def estimate(self):
        self.record_new_questions()
        self.record("estimate")
        self.finish_work()

    @rule(min_quality=st.sampled_from(SETTINGS["min_quality"]))
    def copy_recipe(self, min_quality):
        if not self.is_up_to_date:
            self.run("curate")
        self.change("curate_copy", min_quality)

    @rule()
    def change_threshold(self):
        self.change_one_of("finds_near_duplicates")

    @rule()
    def balance(self):
        self.change_one_of("balance")

    @rule()
    def hold_out(self):
        self.change_one_of("holds_out")

    @precondition(lambda self: self.inputs.earlier_settings)
    @rule()
    def undo_setting(self):
        self.change("undo_setting")

    @precondition(lambda self: self.is_up_to_date)
    @rule()
    def try_setting(self):
        """Undo a setting at once, so that the tables of both settings have the same inputs."""
        self.change_one_of(*SETTINGS)
        self.change("undo_setting")

    @precondition(lambda self: self.is_up_to_date)
    @rule(value=st.booleans())
    def label(self, value):
        self.change("label", *self.choose_row(), value)

    @precondition(lambda self: self.is_up_to_date)
    @rule(with_copies=st.booleans())
    def forget(self, with_copies):
        file, index = self.choose_row()
        self.removed_contents.append(self.inputs.files[file][index].content)
        self.change("forget", file, index, with_copies)

    @precondition(lambda self: self.is_up_to_date)
    @rule(with_copies=st.booleans())
    def forget_by_condition(self, with_copies):
        """Prefer what the current tables no longer show, or show only as a correction."""
        earlier_rows = [row for row in self.seen_rows if row not in self.rows]
        row = self.choose([*self.rows, *earlier_rows * 3])
        self.removed_contents.append(row.content)
        requests = [("forget_score", row.content), ("forget_caption", row.caption)]
        requests += [("forget_caption", caption) for caption in self.corrections[-1:]]
        if row.name in self.inputs.published:
            requests.append(("forget_caption", self.inputs.published[row.name]))
        self.change(*self.choose(requests), with_copies)

    @precondition(lambda self: self.is_up_to_date and self.inputs.layout.media != "text")
    @rule()
    def correct_caption(self):
        self.record("create_caption")
        self.corrections.append(f"A pattern with number {self.inputs.num_created}.")
        self.change("correct", *self.choose_row(), self.corrections[-1])

    @rule(media=st.sampled_from(["conversation", "web", "video"]))
    def add_item(self, media):
        """Add a sample to another dataset. It usually has a file that another sample has too."""
        is_video = media == "video"
        similar = (item for item in self.inputs.items if (item.media == "video") == is_video)
        contents = [content for item in similar for content in item.contents]
        if not is_video and self.inputs.layout.media != "text":
            contents += [row.content for row in self.rows[:3]]
        self.record("add_item", media, self.choose([*contents, None]))
        self.record("publish_item")
        self.run("curate")

    @precondition(lambda self: self.is_up_to_date and self.inputs.items)
    @rule(with_copies=st.booleans())
    def forget_shared(self, with_copies):
        """Forget an item, or a row whose file an item has."""
        requests = [("forget_item", number) for number in range(len(self.inputs.items))]
        shared = {content for item in self.inputs.items for content in item.contents}
        for file, rows in self.inputs.files.items():
            requests += [("forget", file, n) for n, row in enumerate(rows) if row.content in shared]
        self.change(*self.choose(requests), with_copies)

    @precondition(lambda self: self.may_train and ("train",) not in self.operations)
    @precondition(lambda self: ("delete_finished_documents",) not in self.operations)
    @rule()
    def train(self):
        self.run("pack")
        self.change("train")

    @precondition(lambda self: any(name == "export" for name, *_ in self.operations))
    @rule()
    def delete_exported_file(self):
        self.record("delete_exported_file", self.export_format)
        self.run("export")

    @precondition(lambda self: ("mix",) in self.operations)
    @precondition(lambda self: ("delete_finished_documents",) not in self.operations)
    @rule()
    def delete_finished_documents(self):
        self.change("delete_finished_documents")

    @rule()
    def compact(self):
        self.run("compact")

    @rule(keeps_versions=st.booleans())
    def collect_garbage(self, keeps_versions):
        self.change("collect_garbage", keeps_versions)


def draw_history(seed: int, num_steps: int) -> History:
    """Return a history with a first run and ``num_steps`` further steps.

    Consecutive seeds use the layouts in turn. Every fifth may train, if it has at least 10 steps.
    Another version of Hypothesis may draw other steps.
    """
    layout = list(LAYOUTS)[seed % len(LAYOUTS)]
    machines = []

    @hypothesis.seed(seed)
    def create_machine() -> HistoryMachine:
        machines.append(HistoryMachine(layout, may_train=seed % 5 == 0 and num_steps >= 10))
        return machines[-1]

    settings = hypothesis.settings(
        max_examples=NUM_CANDIDATES,
        stateful_step_count=2 * num_steps + 5,
        phases=[hypothesis.Phase.generate],
        database=None,
        deadline=None,
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    # Hypothesis also draws constants of imported modules, so any import would change a history.
    with patch.object(HypothesisProvider, "_maybe_draw_constant", lambda *args, **kwargs: None):
        run_state_machine_as_test(create_machine, settings=settings)
    candidates = [
        machine.operations[: machine.step_ends[num_steps]]
        for machine in machines
        if len(machine.step_ends) > num_steps
    ]
    # Hypothesis often disables most rules, but faults need several different operations.
    most_varied = max(candidates, key=lambda operations: len({name for name, *_ in operations}))
    return History(layout, most_varied)
