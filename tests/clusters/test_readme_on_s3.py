"""A newcomer's trial: the README's commands take img2dataset's tars on S3 to a trained step.

The store is SeaweedFS, the captioner is llama.cpp's server, and a second shard is processed on a
Ray cluster of two nodes. The only edit of the recipe names a stand-in for the classifier of
unsafe images.
"""

import io
import json
import os
import re
import signal
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pyarrow as pa
import pytest
from PIL import Image

import nextscale
from nextscale.examples.demo.photographs import read_photographs
from nextscale.infra.store.storage import Storage
from tests.clusters.runs import Command
from tests.clusters.servers import free_ports, wait_until
from tests.guides import stand_ins
from tests.inference.serving import serve_llama_cpp

pytestmark = pytest.mark.nightly

README = Path(__file__).parents[2] / "README.md"
SHARDS = (("astronaut", "chelsea", "china", "gravel"), ("coffee", "flower", "rocket", "chelsea"))
SHORT_SIDE = 384
CLASSIFIER = "Freepik/nsfw_image_detector"


def write_shard(bucket: Storage, shard: int) -> None:
    """Write the three files that img2dataset leaves for a shard. One image is in both shards."""
    photographs = {photograph.stem: photograph for photograph in read_photographs()}
    rows = []
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for number, stem in enumerate(SHARDS[shard]):
            image = Image.open(io.BytesIO(photographs[stem].read())).convert("RGB")
            scale = SHORT_SIDE / min(image.size)
            image = image.resize((round(image.width * scale), round(image.height * scale)))
            jpeg = io.BytesIO()
            image.save(jpeg, "JPEG", quality=95)

            key = f"{shard:05d}{number:04d}"
            row = {"key": key, "url": f"https://example.org/{key}.jpg", "status": "success"}
            row |= {"caption": f"{stem} photo", "width": image.width, "height": image.height}
            rows.append(row)
            members = {
                "jpg": jpeg.getvalue(),
                "json": json.dumps(row).encode(),
                "txt": row["caption"].encode(),
            }
            for suffix, data in members.items():
                member = tarfile.TarInfo(f"{key}.{suffix}")
                member.size = len(data)
                tar.addfile(member, io.BytesIO(data))
    bucket.write(f"tars/{shard:05d}.tar", buffer.getvalue())
    bucket.write_rows(f"tars/{shard:05d}.parquet", pa.Table.from_pylist(rows))
    bucket.write_json(f"tars/{shard:05d}_stats.json", {"count": len(rows)})


def replace_classifier(recipe: Path) -> None:
    folder = recipe.with_name("classifier")
    stand_ins.MODELS[CLASSIFIER](folder)
    text, count = re.subn(rf"model: {CLASSIFIER}\S*", f"model: {folder}", recipe.read_text())
    assert count == 1
    recipe.write_text(text)


@contextmanager
def ray_node(log: Path, *options: str) -> Iterator[None]:
    command = [sys.executable, "-m", "ray.scripts.scripts", "start", "--block", *options]
    # Ray's default ports are the same for all nodes, including those of other tests.
    command += ["--dashboard-agent-listen-port=0", "--min-worker-port=0", "--max-worker-port=0"]
    command += ["--include-log-monitor=false"]
    with (
        log.open("w") as output,
        subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True) as node,
    ):
        try:
            wait_until(lambda: "Ray runtime started" in log.read_text())
            yield
        finally:
            os.killpg(node.pid, signal.SIGTERM)


@pytest.fixture
def ray_address(store, tmp_path, monkeypatch):
    """A cluster with the store's keys. Its head has no CPUs, so the other node must do the work."""
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")
    [port] = free_ports(1)
    address = f"127.0.0.1:{port}"
    head = ("--head", f"--port={port}", "--include-dashboard=false", "--disable-usage-stats")
    with (
        ray_node(tmp_path / "head.txt", *head, "--num-cpus=0"),
        ray_node(tmp_path / "worker.txt", f"--address={address}", "--num-cpus=2"),
    ):
        yield address


@pytest.mark.usefixtures("siglip2", "sd_vae")
def test_the_commands_of_the_readme_lead_from_tars_to_a_trained_step(
    bucket, ray_address, smolvlm, tmp_path
):
    write_shard(bucket, 0)
    _, section = README.read_text().split("## The paper's job on a cluster")
    blocks = "".join(re.findall(r"(?s)```sh\n(.*?)```", section))
    outputs = []
    # Each token is slow on a CPU, so the server ends an answer after its first paragraph.
    with serve_llama_cpp(smolvlm, "--reverse-prompt", "\n\n") as server:
        # Only the addresses differ from the printed commands.
        for printed in re.findall(r"(?m)^nextscale (.*?)(?: +#.*)?$", blocks):
            if "--ray auto" in printed:
                write_shard(bucket, 1)
            line = printed.replace("s3://bucket", bucket.root)
            line = line.replace("http://localhost:8000/v1", server)
            command = Command(tmp_path, line.replace("--ray auto", f"--ray {ray_address}"))
            command.finish()
            outputs.append(command.log.read_text())
            if printed.startswith("init"):
                replace_classifier(tmp_path / "images.yaml")
    _, first_run, second_run, status, *_ = outputs
    assert "longest step" in first_run
    assert "longest step" in second_run
    assert "packs/images-256" in status
    assert not (tmp_path / "workspace/images/samples").exists()

    with nextscale.connect(bucket.path("workspace")) as con:
        results = con.sql("SELECT sample_id, status, caption FROM results").fetchall()
        trained = con.sql("SELECT sample_id FROM training_samples WHERE loss > 0").fetchall()
        copies = con.sql("FROM results WHERE list_contains(failed_rules, 'duplicate')").fetchall()
        refused = con.sql(
            "SELECT sample_id, variants[1].text FROM captions "
            "WHERE engine = 'given' AND len(variants[1].checks) > 0"
        ).fetchall()
    assert len(results) == sum(map(len, SHARDS))
    assert len(copies) == 1
    assert "failed" not in {status for _, status, _ in results}

    # The packs hold all kept images, for which the model has written longer captions.
    kept = {sample_id: caption for sample_id, status, caption in results if status == "kept"}
    assert len(kept) >= 3
    assert {sample_id for (sample_id,) in trained} == kept.keys()
    # This small model is often wrong, and the image then keeps its given caption.
    assert len(refused) < len(kept)
    assert all(kept[sample_id].endswith(" photo") for sample_id, _ in refused)
    assert all(len(caption.split()) > 5 for caption in (kept | dict(refused)).values())
