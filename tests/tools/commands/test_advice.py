"""The commands that messages and pages propose can be run as they are, and remove their cause.

The folder has several recipes, and the workspace is overridden, so that a proposal must name both.
"""

import ast
import html
import json
import re
import shlex
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

import nextscale
from nextscale.tools.commands.cli import create_commands
from nextscale.tools.forget import forget
from tests.pipelines.projects import command, save_image, save_recipe, save_rows

ROOT = Path(nextscale.__file__).parent
FOLDERS = "infra lab operators packing pipelines tokenize_offline tools trainer".split()
MOSAIC = {"tokenizer": "nextscale.examples.own_tokenizer:Mosaic", "tokenize": {}}
ELSEWHERE = "workspace=other place"
PROPOSAL = re.compile(r"(?:`|<code[^>]*>)nextscale ([^`<]+)")
# No case runs these commands. They only show something, or their cause is expensive to create.
WITHOUT_CASE = {
    "edits benchmark", "edits score", "estimate", "explore", "init", "model export", "model sample",
    "packs calibrate", "packs inspect", "packs verify", "status", "train", "workspace compact",
    "workspace gc",
}  # fmt: skip


def run(line, status=0):
    """Run a command in the overridden workspace. For a report, also return the page's notes."""
    words = shlex.split(line)
    output = command(*words, ELSEWHERE, status=status)
    if words[0] == "report" and status == 0:
        [path] = re.findall(r"/.*\.html", output)
        output += html.unescape("".join(re.findall(r'class="note.*', Path(path).read_text())))
    return output


def edit(**sections):
    """Change the dataset's recipe, and its copy for the mixture, which cannot be overridden."""
    tree = json.loads(Path("pool.yaml").read_text()) | sections
    Path("pool.yaml").write_text(json.dumps(tree))
    Path("part.yaml").write_text(json.dumps(tree | {"workspace": "other place"}))


def add_rule():
    edit(decide={"rules": [{"name": "any", "keep": "width > 1"}]})


def add_image():
    save_image("pool/new.png", 99, caption="Random colours.")


def list_a_missing_file():
    rows = [{"image": f"{number}.png", "caption": "Random colours."} for number in range(5)]
    save_rows("pool/rows.jsonl", rows)
    edit(sources=[{"name": "pool", "kind": "jsonl", "path": "pool"}])


def restore_the_file():
    save_image("pool/4.png", 4)


def interrupt_a_takedown():
    def interrupt(*_):
        raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(forget, "purge_exports", interrupt)
        run("""forget pool.yaml --where "key = '0.png'" --yes""", status=130)


class Case(NamedTuple):
    """A command that prints ``cause`` after the ``steps``, and the command that it proposes."""

    steps: tuple[str | Callable[[], None], ...]
    line: str
    cause: str
    proposed: str
    status: int = 2
    by_hand: Callable[[], None] | None = None  # What the message asks for before the command.


CURATE = "curate pool.yaml"
PACK = "pack pool.yaml"
CASES = [
    Case((), "stats pool.yaml", "does not exist", "curate"),
    Case((), "sql pool.yaml 'FROM results'", "does not exist", "curate"),
    Case((), "export pool.yaml -o export", "not up to date", "curate"),
    Case((), "stats both.yaml", "has no tables", "pack"),
    Case((), "workspace retry pool.yaml", "does not exist", "curate"),
    Case((CURATE,), "stats both.yaml", "no packs yet", "pack", status=0),
    Case((CURATE, add_rule), "stats pool.yaml", "have changed", "curate", status=0),
    Case((CURATE, add_rule), "report pool.yaml", "have changed", "curate", status=0),
    Case(("pack both.yaml", add_rule), "stats both.yaml", "are outdated", "pack", status=0),
    Case(
        (PACK, add_image, "run pool.yaml --until tokenize"),
        "packs verify pool.yaml",
        "out of date",
        "pack",
    ),
    Case((CURATE, interrupt_a_takedown), CURATE, "not finished", "forget"),
    Case((list_a_missing_file,), CURATE, "have failed", "workspace retry", 0, restore_the_file),
    Case(
        (list_a_missing_file,),
        "pack both.yaml",
        "have failed",
        "workspace retry",
        0,
        restore_the_file,
    ),
    Case((CURATE,), "report pool.yaml --codes", "does not exist", "run"),
    Case((CURATE,), "report both.yaml", "does not exist", "pack"),
]
# These commands are mistyped, so it is enough that their corrections work.
CORRECTIONS = {
    "stats the-pool": "stats",
    "sql the-pool 'FROM results'": "sql",
    "stats": "stats",
    "reprot pool.yaml": "report",
    "export pool.yaml --format parquett -o export": "export",
    "explain 0.png pool.yaml": "explain",
    "explain pool.yaml unknown.png": "sql",
    "curate both.yaml": "pack",
    "curate pool": "curate",
}


@pytest.fixture(autouse=True)
def recipes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for number in range(4):
        save_image(f"pool/{number}.png", number, caption="Random colours.")
    save_recipe("pool", dataset="the-pool", **MOSAIC, pack={})
    edit()
    components = [{"name": "images", "recipe": "part.yaml", "share": 1}]
    mixture = {"kind": "mixture", "name": "both", "workspace": "workspace"}
    Path("both.yaml").write_text(json.dumps(mixture | {"components": components}))


def follow(message, name):
    """Run the first command that a message proposes, which must be the command ``name``."""
    proposal = PROPOSAL.search(message)
    assert proposal, message
    assert proposal[1].startswith(f"{name} "), message
    command(*shlex.split(proposal[1]))


@pytest.mark.integration
@pytest.mark.parametrize("case", CASES, ids=lambda case: f"{case.line}: {case.cause}")
def test_a_proposed_command_removes_its_cause(case):
    for step in case.steps:
        run(step) if isinstance(step, str) else step()
    _, cause, advice = run(case.line, case.status).partition(case.cause)
    assert cause
    if case.by_hand:
        case.by_hand()
    follow(advice, case.proposed)

    output = run(case.line)
    assert case.cause not in output
    assert not Path("workspace").exists()


@pytest.mark.nightly
def test_corrected_and_next_commands_work():
    run(CURATE)
    for line, name in CORRECTIONS.items():
        follow(run(line, status=2), name)
    for line in (CURATE, "status pool.yaml", "stats pool.yaml", "workspace retry pool.yaml"):
        [next_line] = re.findall(r"Next: nextscale (.*)", run(line))
        command(*shlex.split(next_line))
    assert not Path("workspace").exists()


def test_a_tag_is_never_called_outdated():
    run(CURATE + " --tag v1")
    assert "curate" not in run("stats pool.yaml@v1 'decide.rules=[{name: a, keep: width > 1}]'")


def list_messages(path):
    """Yield the texts of a Python file except its docstrings, with X for each inserted value."""
    nodes = list(ast.walk(ast.parse(path.read_text())))
    parts = [part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values]
    skipped = {*parts, *(node.value for node in nodes if isinstance(node, ast.Expr))}
    for node in nodes:
        if isinstance(node, ast.JoinedStr):
            yield "".join(p.value if isinstance(p, ast.Constant) else "X" for p in node.values)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in skipped:
            yield node.value


def list_proposals():
    """Yield the file and the words of each command in a message or a page."""
    for folder in FOLDERS:
        for path in (ROOT / folder).rglob("*.py"):
            if "`nextscale " in path.read_text():
                for message in list_messages(path):
                    yield from ((path, words.split()) for words in PROPOSAL.findall(message))
        for path in (ROOT / folder).rglob("*.html"):
            page = path.read_text()
            filters = re.findall(r'"([a-z ]+)" \| command(?:\("(.*?)"\))?', page)
            lines = [*PROPOSAL.findall(page), *map(" ".join, filters)]
            yield from ((path, line.split()) for line in lines)


def test_each_proposed_command_exists_with_its_options_and_has_a_case():
    proposed = set()
    for path, words in list_proposals():
        found = create_commands()
        names = []
        while words and words[0] in getattr(found, "commands", ()):
            names.append(words.pop(0))
            found = found.commands[names[-1]]
        if not names and words[0].startswith(("X", "(", "[")):  # This is a variable or a pattern.
            continue
        assert not hasattr(found, "commands"), (path, names, words)
        options = {name for parameter in found.params for name in parameter.opts}
        assert {word for word in words if word.startswith("-")} <= options, (path, names, words)
        proposed.add(" ".join(names))

    with_case = {case.proposed for case in CASES} | set(CORRECTIONS.values())
    assert proposed - with_case - WITHOUT_CASE == set()


def test_commands_only_print_through_echo():
    for path in (ROOT / "tools").rglob("*.py"):
        if path.name != "api.py":  # It rewords messages for Python, and prints them in one place.
            assert not re.search(r"(?m)^\s*print\(", path.read_text()), path


def test_a_takedown_prints_the_names_of_copies_as_text():
    shutil.copy("pool/0.png", "pool/copy\x1b[2J\nFAKE.png")
    run(CURATE)
    output = run("""forget pool.yaml --where "key = '0.png'" --dry-run""")
    assert "copy\ufffd[2J FAKE.png" in output
