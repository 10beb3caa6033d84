"""Images, clips, mixtures and exports stop for the same changes, and `status` has their numbers."""

import json
import re
import shutil
import tarfile
from contextlib import chdir
from pathlib import Path

import pytest

import nextscale
from tests.answers import CountingServer, write_tar
from tests.pipelines.projects import command, save_recipe, select
from tests.pipelines.skipped_summaries import skip_summaries
from tests.upgrades.write_workspace import write_clip

NUM_TARS = 4
TAR_SAMPLES = 3
NUM_SAMPLES = NUM_TARS * TAR_SAMPLES
KINDS = ("images", "clips", "mixture", "export")
MOSAIC = {"tokenizer": "nextscale.examples.own_tokenizer:Mosaic", "tokenize": {}, "pack": {}}
HALF = "lose 6 of its 12 samples"

pytestmark = pytest.mark.usefixtures("without_summaries")


class Project:
    """A dataset with captions in the current folder, and what its trainer reads."""

    def __init__(self, kind, server):
        self.kind = kind
        self.server = server
        self.recipe = "mix.yaml" if kind == "mixture" else "pool.yaml"

    def write_tar(self, number):
        numbers = range(TAR_SAMPLES * number, TAR_SAMPLES * (number + 1))
        if self.kind != "clips":
            return write_tar(f"pool/{number}.tar", numbers)
        Path("pool").mkdir(exist_ok=True)
        with tarfile.open(f"pool/{number}.tar", "w") as tar:
            for clip in numbers:
                write_clip("clip/clip.mp4", clip + 1)
                tar.add("clip/clip.mp4", f"{clip:05d}.mp4")
        return None

    def write_recipe(self, keep="true", prompt="Describe it.", **sections):
        sections["decide"] = {"rules": [{"name": "rule", "keep": keep}]}
        if self.kind == "clips":
            asked = self.server.captions(caption_prompt=prompt)
            sections |= {"media": "video", "transitions": asked}
            sections["scores"] = [{"name": "heuristics", "operators": ["clarity"]}]
            sections["frames"] = {"flow": {"method": "dis"}}
        else:
            sections["captions"] = self.server.captions(prompt=prompt)
        save_recipe("pool", "webdataset", **sections, **{} if self.kind == "export" else MOSAIC)
        components = [{"name": "all", "recipe": "pool.yaml", "share": 1}]
        mixture = {"kind": "mixture", "name": "mix", "workspace": "workspace"}
        Path("mix.yaml").write_text(json.dumps(mixture | {"components": components}))

    def update(self, *options, status=0):
        """Run the nightly commands, and return the last line of the first one."""
        if self.kind == "export":
            printed = command("curate", self.recipe, *options, status=status)
            command("export", self.recipe, *options, status=status)
        else:
            remove = () if self.kind == "mixture" else ("pack.outdated=remove",)
            printed = command("pack", self.recipe, *remove, *options, status=status)
        return printed.splitlines()[-1]

    def count_read(self):
        """Return the number of samples that a trainer gets."""
        if self.kind == "export":
            num_texts = 0
            for path in Path("workspace/exports").rglob("*.tar"):
                with tarfile.open(path) as tar:
                    num_texts += sum(name.endswith(".txt") for name in tar.getnames())
            return num_texts
        name = "mix" if self.kind == "mixture" else "pool-64"
        packs = nextscale.open_packs(f"workspace/packs/{name}")
        return sum(len(packs[number].documents) for number in range(len(packs)))

    def require_stop(self, numbers, *options):
        """Check that the run stops with these numbers before it pays or changes a document."""
        documents = select("SELECT doc_id FROM documents")
        message = self.update(*options, status=2)
        assert numbers in message
        assert numbers in command("status", self.recipe)
        assert self.server.paid == []
        assert self.count_read() == NUM_SAMPLES
        assert select("SELECT doc_id FROM documents") == documents
        return message


@pytest.fixture(scope="module")
def server():
    with CountingServer().serving() as counting_server:
        yield counting_server


@pytest.fixture(scope="module", params=KINDS)
def finished(request, server, tmp_path_factory):
    folder = tmp_path_factory.mktemp(request.param)
    project = Project(request.param, server)
    with chdir(folder), skip_summaries():
        for number in range(NUM_TARS):
            project.write_tar(number)
        project.write_recipe()
        project.update()
    return folder, project


@pytest.fixture
def project(finished, tmp_path, monkeypatch):
    folder, project = finished
    monkeypatch.chdir(shutil.copytree(folder, tmp_path / "copy", symlinks=True))
    project.server.paid.clear()
    return project


def hide_half():
    Path("away").mkdir()
    for number in range(NUM_TARS // 2):
        Path(f"pool/{number}.tar").rename(f"away/{number}.tar")


@pytest.mark.nightly
def test_ordinary_work_never_stops(project):
    def check(num_samples):
        assert "needs" not in command("status", project.recipe)
        project.update()
        assert project.count_read() == num_samples

    check(NUM_SAMPLES)
    assert not re.search("outdated|waiting|missing|plan:", command("status", project.recipe))
    for path in Path("pool").iterdir():
        path.touch()
    check(NUM_SAMPLES)
    assert project.server.paid == []

    for number in (NUM_TARS, NUM_TARS + 1, NUM_TARS + 2):
        project.write_tar(number)
    check(NUM_SAMPLES + 3 * TAR_SAMPLES)
    project.write_recipe(keep="key NOT LIKE '0.tar%' AND key NOT LIKE '1.tar/0000_3%'")
    check(NUM_SAMPLES + 2 * TAR_SAMPLES)


def test_another_prompt_needs_yes(project):
    project.write_recipe(prompt="Name it.")
    assert "redo 12 of its 12 answers" in command("status", project.recipe)
    assert "--yes" in project.require_stop("redo 12 of its 12 answers", "max_lost=1")
    project.update("--yes")
    assert (len(project.server.paid), project.count_read()) == (NUM_SAMPLES, NUM_SAMPLES)


@pytest.mark.parametrize("cause", ["missing", "emptied", "rule"])
@pytest.mark.promise
def test_a_loss_needs_its_amount_although_a_new_prompt_is_confirmed(project, cause):
    project.write_recipe("key >= '2'" if cause == "rule" else "true", prompt="Name it.")
    if cause == "missing":
        hide_half()
    for number in range(NUM_TARS // 2) if cause == "emptied" else ():
        Path(f"pool/{number}.tar").write_bytes(b"")

    assert HALF in command("status", project.recipe)
    assert "add max_lost=0.5 " in project.require_stop(HALF, "--yes")
    assert select("SELECT count(*) FROM results WHERE status = 'kept'") == [NUM_SAMPLES]
    project.update("max_lost=0.5", status=2)
    project.update("max_lost=0.5", "--yes")
    assert len(project.server.paid) == project.count_read() == NUM_SAMPLES // 2
    project.update()


@pytest.mark.nightly
def test_growth_hides_no_loss_and_the_files_may_return(project):
    hide_half()
    for number in (NUM_TARS, NUM_TARS + 1):
        project.write_tar(number)
    assert "lose up to 6 of its 12 samples" in command("status", project.recipe)
    for _ in range(2):
        project.require_stop(HALF, "--yes")

    for path in Path("away").iterdir():
        path.rename(f"pool/{path.name}")
    assert "lose" not in command("status", project.recipe)
    project.update()
    assert project.count_read() == NUM_SAMPLES + 2 * TAR_SAMPLES


@pytest.mark.nightly
def test_renamed_tars_are_redone_and_not_lost(project):
    for path in list(Path("pool").iterdir()):
        path.rename(path.with_stem(f"new-{path.stem}"))
    assert "max_lost" not in project.require_stop("redo 12 of its 12 samples")

    Path("pool/new-0.tar").rename("0.tar")
    Path("pool/new-1.tar").write_bytes(b"")
    project.require_stop("redo 6 and lose 6 of its 12 samples", "--yes")
    project.update("--yes", "max_lost=0.5")
    assert (project.server.paid, project.count_read()) == ([], NUM_SAMPLES // 2)


def test_a_broken_transform_stops_at_its_trial(project, tmp_path, monkeypatch):
    if project.kind == "clips":
        pytest.skip("clips have no transforms")
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / f"broken_{project.kind}.py").write_text("def fail(image):\n    raise KeyError")
    project.write_recipe(documents={"level": 64, "transforms": [f"broken_{project.kind}:fail"]})
    assert "trial" in project.update("--yes", "max_lost=1", status=2)
    assert project.count_read() == NUM_SAMPLES


def test_what_curate_has_lost_needs_its_amount_again_for_the_trainer(project):
    hide_half()
    command("curate", "pool.yaml", "max_lost=0.5")
    command("curate", "pool.yaml")
    assert HALF in command("status", project.recipe)
    arguments = ("export",) if project.kind == "export" else ("pack",)
    assert HALF in command(*arguments, project.recipe, "--yes", status=2)
    assert project.count_read() == NUM_SAMPLES


def test_a_takedown_is_no_loss(project):
    command("forget", "pool.yaml", "--where", "key < '3'", "--yes", "--keep-copies")
    project.update()
    assert project.count_read() == TAR_SAMPLES


def test_a_retry_and_a_compaction_accept_no_loss(project):
    hide_half()
    remove = () if project.kind == "export" else ("pack.outdated=remove",)
    for name in ("retry", "compact"):
        assert HALF in command("workspace", name, "pool.yaml", *remove, status=2)
    assert project.count_read() == NUM_SAMPLES
