"""The command line reports a mistake in one line with its remedy, before any work."""

import errno
import getpass
import json
import logging
import re
import shlex
import socket
import subprocess
import sys
import time
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path
from unittest.mock import Mock

import duckdb
import pytest
import yaml
from fsspec import AbstractFileSystem

import nextscale
from nextscale.infra.installation import install_command
from nextscale.infra.store.s3 import S3Client
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.accounting import Account, Prices, charge_to
from nextscale.infra.tables.leases import Lease
from nextscale.infra.user_errors import EXTRAS
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.tools.commands.cli import create_commands, main
from nextscale.tools.recipe_tables import find_packs
from nextscale.tools.reports import sql
from nextscale.tools.workspace import status as status_command

NAMES = (
    "init doctor estimate curate pack train run export stats report explore search sql explain "
    "status forget compare workspace packs model edits"
).split()


@pytest.fixture
def recipe(tmp_path, photos):
    """Writes a recipe with some keys changed and returns its path."""

    def write(**changes):
        tree = {
            "dataset": "photos",
            "workspace": str(tmp_path / "workspace"),
            "sources": [{"name": "p", "kind": "folder", "path": str(photos)}],
        }
        path = tmp_path / "recipe.yaml"
        path.write_text(yaml.safe_dump(tree | changes))
        return str(path)

    return write


def error_of(capsys, *arguments):
    """Run a command that must fail, and return its message."""
    assert main(arguments) == 2
    message = capsys.readouterr().err.strip()
    assert "\n" not in message
    return message


def test_overrides_may_come_before_or_after_options(capsys):
    words = ["demo", "a=1", "--num-cpus", "2", "b=[x, y]"]
    values = create_commands().commands["curate"].make_context("curate", words).params
    assert (list(values["overrides"]), values["num_cpus"]) == (["a=1", "b=[x, y]"], 2)

    # A misspelled option is not taken for an override, and `sql` accepts no overrides.
    assert "--num-cpus" in error_of(capsys, "curate", "demo", "--nmu-cpus=2")
    assert "a=1" in error_of(capsys, "sql", "demo", "SELECT 1", "a=1")


def test_the_list_of_commands_does_not_change_by_accident():
    """Before adding a command, consider an option or a `kind` instead."""
    commands = create_commands().commands
    groups = {name: " ".join(getattr(group, "commands", ())) for name, group in commands.items()}
    assert list(groups) == NAMES
    assert {name: members for name, members in groups.items() if members} == {
        "workspace": "retry debug compact gc audit",
        "packs": "inspect verify simulate calibrate",
        "model": "export sample evaluate serve-rewards",
        "edits": "find-subjects benchmark score",
    }


def test_negative_numbers_are_rejected(capsys, recipe):
    for changes in ({"keep_versions_days": -1}, {"cluster": {"wait_s": -1.0}}):
        assert "use at least 0" in error_of(capsys, "status", recipe(**changes))
    for arguments in (
        ["curate", "demo", "--num-cpus", "-3"],
        ["packs", "simulate", "x.csv", "--ranks", "8,-1"],
        ["workspace", "gc", "demo", "--days", "-1"],
    ):
        assert "use at least 0" in error_of(capsys, *arguments)


def test_a_full_disk_and_an_unreachable_store_are_reported_in_one_line(
    capsys, monkeypatch, tmp_path
):
    # Writing to /dev/full gives a real error of a full disk, which is raised again below.
    with open("/dev/full", "wb", buffering=0) as full:
        monkeypatch.setattr("builtins.open", lambda *_, **__: full)
        with pytest.raises(OSError, match=r"No space left on device: .*/a$") as raised:
            Storage(str(tmp_path)).write("a", b"x")
    monkeypatch.undo()

    # No S3 server listens on port 9.
    for name in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY"):
        monkeypatch.setenv(f"AWS_{name}", "x")
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:9")
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "1")
    S3Client.clear_instance_cache()  # Cached clients would use the tests' S3 server.
    assert "127.0.0.1:9" in error_of(capsys, "sql", "SELECT 1", "-w", "s3://bucket/x")
    assert "s3://bucket/x" in error_of(capsys, "init", "images", "s3://bucket/x")
    S3Client.clear_instance_cache()

    # From here on, each query raises the last error of this list.
    errors = [raised.value]

    def fail(*_):
        raise errors[-1]

    monkeypatch.setattr(sql, "run_query", fail)
    assert "No space left" in error_of(capsys, "sql", ".", "SELECT 1")
    # Ray appends this to the arguments, and pickles the exception.
    errors.append(OSError(*raised.value.args, "Failed to apply UDF transform after\n1 attempts"))
    assert f"{tmp_path}/a: check the path" in error_of(capsys, "sql", ".", "SELECT 1")
    errors.append(OSError(errno.ENOTCONN, "Transport endpoint is not connected", "/mnt/a"))
    assert "'/mnt/a': check the path" in error_of(capsys, "sql", ".", "SELECT 1")
    errors.append(errors[0])
    errors[-1].errno = errno.EINVAL  # This may be a bug, so it keeps its traceback.
    with pytest.raises(OSError, match="No space"):
        main(["sql", ".", "SELECT 1"])


def test_an_interrupt_is_one_line_while_duckdb_reads_from_a_store(capsys, monkeypatch, tmp_path):
    class Interrupted(AbstractFileSystem):
        protocol = "interrupted"

        def _open(self, *_, **__):
            raise KeyboardInterrupt

        def info(self, path, **_):
            return {"name": path, "size": 9, "type": "file"}

    def query(*_):
        with duckdb.connect() as con:
            con.register_filesystem(Interrupted())
            con.sql("FROM read_parquet('interrupted://a.parquet')").fetchall()

    monkeypatch.setattr(sql, "run_query", query)
    # 130 is the conventional exit status after Ctrl-C.
    assert main(["sql", ".", "SELECT 1"]) == 130
    assert capsys.readouterr().err == "\ninterrupted: run the same command again to resume\n"


def test_the_help_lists_the_commands_in_four_sections(capsys):
    assert main(["--help"]) == 0
    # The four paragraphs before the last one each have a heading and one line per command.
    sections = [block.splitlines() for block in capsys.readouterr().out.split("\n\n")[-5:-1]]
    assert [line.split()[0] for group in sections for line in group[1:]] == NAMES
    assert max(len(line) for group in sections for line in group) <= 80


@pytest.mark.parametrize("folder", ["2027-01-02", "run #2", "a: b", "plain"])
def test_every_spelling_names_the_same_workspace(recipe, tmp_path, monkeypatch, capsys, folder):
    monkeypatch.chdir(tmp_path)
    recipe()
    for words in (["-w", folder], [f"-w{folder}"], [f"workspace={folder}"]):
        assert main(["status", *words]) == 0
        output = capsys.readouterr()
        assert f"There are no tables of this recipe in {tmp_path / folder}\n" in output.out
        # The suggested command names the same folder.
        _, _, _, *arguments = shlex.split(output.err)
        assert main(["status", *arguments]) == 0
        assert capsys.readouterr() == output
    assert f"{tmp_path / folder}/packs/photos" in error_of(capsys, "packs", "verify", "-w", folder)


def test_the_doctor_checks_the_only_recipe_in_a_given_workspace(recipe, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    recipe()
    run_checks = Mock(return_value=[])
    monkeypatch.setattr("nextscale.tools.workspace.doctor.run_checks", run_checks)
    assert main(["doctor", "-w", "other"]) == 0
    run_checks.assert_called_once_with("recipe.yaml", None, ["workspace=other"])


def test_init_warns_before_a_recipe_replaces_another_dataset(recipe, photos, tmp_path, capsys):
    assert main(["curate", recipe(scores=[], documents={"level": 64})]) == 0
    for name in ("other", "photos"):
        options = ["--offline", "-w", f"{tmp_path}/workspace", "-o", f"{tmp_path}/{name}.yaml"]
        assert main(["init", "images", str(photos), *options]) == 0
        assert ("already has a dataset" in capsys.readouterr().out) == (name == "photos")


@pytest.mark.parametrize("progress", ["", "1/2 parts"])
def test_a_slow_command_says_what_it_does_unless_it_has_progress(progress, monkeypatch, capsys):
    timers = []

    def run_slowly(*_):
        if progress:
            logging.getLogger("nextscale").info(progress)
        [announce] = timers
        announce()

    monkeypatch.setattr("threading.Timer", lambda _, action: timers.append(action) or Mock())
    monkeypatch.setattr("typer.core.TyperCommand.invoke", run_slowly)
    assert main(["sql", "demo", "SELECT 1"]) == 0
    notice = "`sql` is running: run a DuckDB query over the tables of a recipe"
    assert capsys.readouterr().err == f"{progress or notice}\n"


def test_a_missing_package_is_reported_with_its_extra():
    # A None in sys.modules makes the import of the package fail.
    code = "import sys; sys.modules['{}'] = None\n"
    code += "from nextscale.tools.commands.cli import main; main()"
    for package, command, extra in (("duckdb", "run", "query"), ("torch", "curate", "models")):
        arguments = [sys.executable, "-c", code.format(package), command, "demo"]
        process = subprocess.run(arguments, capture_output=True, text=True)
        [message] = process.stderr.splitlines()
        assert f"{package} is not installed: {install_command(extra)}" in message


@pytest.mark.integration
def test_a_command_that_has_imported_triton_ends_without_a_list_of_leaks():
    pytest.importorskip("triton")
    code = "import triton; from nextscale.tools.commands.cli import main; main()"
    process = subprocess.run([sys.executable, "-c", code, "--version"], capture_output=True)
    assert nextscale.__version__.encode() in process.stdout
    assert process.stderr == b""


def test_the_extras_contain_the_packages_that_messages_name():
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())
    distributions = {**packages_distributions(), "vllm": ["vllm"]}  # It has its own environment.
    for extra, packages in EXTRAS.items():
        requirements = project["project"]["optional-dependencies"][extra]
        # Remove the version and the extras from each requirement, such as "ray[data]>=2".
        required_names = {re.split(r"[<>=\[]", requirement)[0] for requirement in requirements}
        for package in packages.split():
            providers = {name.lower().replace("_", "-") for name in distributions[package]}
            assert providers & required_names, package


def test_mistakes_in_a_recipe_are_reported_in_one_line(capsys, recipe, tmp_path):
    assert "nothing.yaml does not exist" in error_of(capsys, "curate", "nothing.yaml")
    assert "did you mean `decide`" in error_of(capsys, "curate", recipe(decied={}))
    assert "use up to 100 letters" in error_of(capsys, "curate", recipe(dataset="x" * 101))
    sources = [{"name": "p", "kind": "folder", "path": str(tmp_path / "gone")}]
    assert "gone does not exist" in error_of(capsys, "curate", recipe(sources=sources))
    (tmp_path / "empty").mkdir()
    sources[0]["path"] = str(tmp_path / "empty")
    assert "source `p`" in error_of(capsys, "curate", recipe(sources=sources))


@pytest.mark.parametrize(
    ("rule", "cause"),
    [
        ("1) ok from s; copy s to 'stolen.csv'; select (1", "is invalid SQL"),
        ("(SELECT 1) = 1", "subquery"),
        ("sharpness > 3", "unknown column `sharpness`"),
        ("clarity > 'sharp'", "sharp"),
        ("clarity + 1", "expected a condition"),
    ],
)
def test_an_invalid_rule_is_rejected_before_any_work(
    capsys, recipe, tmp_path, monkeypatch, rule, cause
):
    monkeypatch.chdir(tmp_path)
    path = recipe(decide={"rules": [{"name": "attack", "keep": rule}]})
    message = error_of(capsys, "curate", path)
    assert "rule `attack`" in message
    assert cause in message
    assert not (tmp_path / "workspace").exists()
    assert not (tmp_path / "stolen.csv").exists()


def test_too_few_resources_stop_the_run_at_once(capsys, recipe, ray_session):
    scores = [{"name": "heuristics", "operators": ["clarity"], "pool": {"num_cpus": 64}}]
    message = error_of(capsys, "curate", recipe(scores=scores))
    assert "scores.heuristics.pool needs 1 worker with 64 CPUs" in message
    assert "lower `num_cpus`" in message


def test_an_endpoint_that_does_not_answer_stops_the_run(capsys, recipe):
    # No server listens on port 9.
    operator = {"engine": "openai", "base_url": "http://127.0.0.1:9/v1", "model": "vlm"}
    message = error_of(capsys, "curate", recipe(captions={"operator": operator | {"wait_s": 0}}))
    assert "http://127.0.0.1:9/v1" in message


def test_a_command_reports_a_missing_section_or_an_earlier_step(capsys, recipe):
    assert "does not have a `tokenize` section" in error_of(capsys, "pack", recipe())
    assert "run `nextscale curate" in error_of(capsys, "workspace", "compact", recipe())


def test_missing_weights_are_reported_before_any_work(capsys, recipe, tmp_path):
    head = str(tmp_path / "no.pth")
    aesthetics = {"use": "aesthetics", "encoder": {"model": "ViT-B-32"}, "head": head}
    scores = [{"name": "models", "operators": [aesthetics]}]
    assert "Aesthetics" in error_of(capsys, "curate", recipe(scores=scores))
    assert not (tmp_path / "workspace").exists()


def test_a_train_section_is_checked_before_the_work(capsys, recipe):
    assert "steps" in error_of(capsys, "run", recipe(train={"steps": "many"}))


def test_sql_needs_a_workspace_and_a_valid_query(capsys, tmp_path):
    missing = str(tmp_path / "nowhere")
    assert "nowhere" in error_of(capsys, "sql", "SELECT 1", "--workspace", missing)
    assert main(["sql", "SELECT 1 FORM x", "--workspace", str(tmp_path)]) == 2
    assert "syntax error" in capsys.readouterr().err


def test_a_recipe_can_be_given_in_place_of_its_workspace_or_packs(capsys, recipe, tmp_path):
    """A command that expects a workspace or packs looks them up in the recipe."""
    path = recipe()
    assert str(tmp_path / "workspace") in error_of(capsys, "sql", "SELECT 1", "-w", path)
    (tmp_path / "workspace").mkdir()
    assert main(["sql", "SELECT 1", "-w", path]) == 0

    # `find_packs` returns the name and workspace of packs. Either argument may be a recipe.
    assert find_packs(path, None) == ("photos-256", str(tmp_path / "workspace"))
    assert find_packs(path, "elsewhere") == ("photos-256", "elsewhere")
    assert find_packs("a", path) == ("a", str(tmp_path / "workspace"))

    # A mixture has its own name and workspace.
    mixture = tmp_path / "mixture.yaml"
    mixture.write_text("{kind: mixture, name: m, workspace: shared, components: []}")
    assert find_packs(str(mixture), None) == ("m", str(tmp_path / "shared"))
    assert "packs/photos-256 does not exist" in error_of(capsys, "packs", "inspect", path)

    # The recipe of a training has none.
    assert "name the recipe of its packs" in error_of(capsys, "sql", "demo_train", "SELECT 1")


def test_sql_reads_nothing_outside_the_workspace(capsys, tmp_path):
    (tmp_path / "secret.csv").write_text("a\n1\n")
    workspace = tmp_path / "workspace"
    workspace.mkdir()
    query = f"SELECT * FROM '{tmp_path}/secret.csv'"
    # Exit status 2 reports a user's mistake.
    assert main(["sql", query, "--workspace", str(workspace)]) == 2
    assert "Permission" in capsys.readouterr().err


def test_status_watch_continues_between_two_tables_and_reports_a_silent_lease(
    monkeypatch, capsys, recipe
):
    # The leases are never renewed, as if their process hung.
    table_lease = Lease("scores/p/models", "ada", "laptop", 1, 0.0)
    run_lease = Lease("run", "ada", "laptop", 1, 0.0)
    # Each poll returns the next list. In the second poll, no table is being written.
    leases = [
        [run_lease, table_lease],
        [run_lease],
        [run_lease, table_lease],
        [run_lease, table_lease],
        [run_lease, table_lease],
        [],
    ]
    monkeypatch.setattr(status_command, "list_leases", lambda _: leases.pop(0))
    monkeypatch.setattr(time, "sleep", lambda _: None)
    assert main(["status", recipe(), "--watch"]) == 0
    lines = [line for line in capsys.readouterr().out.splitlines() if "running  scores/p" in line]
    # A lease counts as silent from the fourth poll that sees it unchanged, at 10 s per poll.
    assert ["(silent for 40 s)" in line for line in lines] == [False, False, False, True]


def test_status_follows_a_dataset_from_missing_to_stale(capsys, recipe, curate_here, tmp_path):
    def states(path, *overrides):
        assert main(["status", path, *overrides]) == 0
        # The state and the table follow the stage and the node of the graph.
        return [line.partition("●")[2].split()[:2] for line in capsys.readouterr().out.splitlines()]

    path = recipe(scores=[{"name": "heuristics", "operators": ["clarity"]}])
    assert states(path)[0] == ["missing", "samples/p"]
    # Curate the dataset at a price that is high enough to show a cost.
    with charge_to(Account(path, "photos", Prices(cpu_hour=36e6))):
        curate_here(load_recipe(path))
    assert {state for state, _ in states(path)} == {"done"}

    # The view `runs` shows who ran each of the five tables, and at what cost.
    with nextscale.connect(path) as con:
        [(num_runs, cost)] = con.sql("SELECT count(*), sum(cost) FROM runs").fetchall()
    assert num_runs == 5
    records = [json.loads(file.read_text()) for file in (tmp_path / "workspace/runs").iterdir()]
    assert {(run["recipe"], run["user"], run["host"]) for run in records} == {
        (path, getpass.getuser(), socket.gethostname())
    }
    cpu_s = sum(run.get("reserved_cpu_s", 0) for run in records)
    assert cpu_s > 0
    # The price of 36e6 per CPU hour is 10,000 per CPU second.
    assert cost == pytest.approx(cpu_s * 10_000, abs=0.01)

    # A new rule makes the decisions outdated, and the later tables wait for them.
    rule = json.dumps([{"name": "sharp", "keep": "clarity > 0.9"}])
    assert states(path, f"decide.rules={rule}")[-3:] == [
        ["outdated", "decisions/photos"],
        ["waiting", "captions/photos"],
        ["waiting", "documents/photos"],
    ]
