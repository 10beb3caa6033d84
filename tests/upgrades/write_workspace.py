"""Write ``format-N.tar.xz``, a tiny project whose workspace all later versions must open.

Run this in the repository, once the code has the format N:

    python -m tests.upgrades.write_workspace

Never write an existing archive again with newer code. For a further archive of the same format,
pass a name such as ``10-tags``. `earlier_workspace` describes the content.
"""

import getpass
import io
import json
import os
import shutil
import socket
import sys
import tarfile
from collections.abc import Iterable
from contextlib import chdir
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import yaml
from PIL import ImageOps

import nextscale
from nextscale.infra.tables.migrations.formats import FORMAT
from nextscale.pipelines.sources.labels import save_labels
from tests.clips import write_images
from tests.pipelines.projects import COPY_RULE, HASHES, command, save_rows, select
from tests.upgrades import earlier_workspace as earlier
from tests.upgrades.stand_in import SCORED_KEYS, Brightness, StandIn, draw_pattern, encode_png

# A workspace records its own path, which must not reveal anything about the author's machine.
FOLDER = Path("/tmp/nextscale-project")
# The date of a source's file is its version, and tar only restores whole seconds reliably.
SOURCE_UNIX_S = 1_700_000_000
SMALLEST_MODEL = {"hidden_size": 4, "intermediate_size": 4, "num_layers": 1}
SMALLEST_MODEL |= {"num_heads": 1, "num_kv_heads": 1, "head_dim": 8}
# The bundled tokenizer's codebook would add megabytes to the packs and to the checkpoint.
TOKENIZER = "nextscale.examples.own_tokenizer:Mosaic"
NUM_ANSWERS_BEFORE_STOP = 7


def write_tar(path: str, numbers: Iterable[int]) -> None:
    """Write a WebDataset shard with a PNG file and an alt text for each pattern."""
    Path(path).parent.mkdir(exist_ok=True)
    with tarfile.open(path, "w") as tar:
        for number in numbers:
            image = draw_pattern(number, side=96)
            if number in earlier.LETTERBOXED:
                image = ImageOps.expand(image, border=(0, 24), fill="black")
            members = {"png": encode_png(image), "txt": f"Alt text {number}".encode()}
            for suffix, content in members.items():
                member = tarfile.TarInfo(f"{number:05d}.{suffix}")
                member.size = len(content)
                tar.addfile(member, io.BytesIO(content))


def write_clip(path: str, number: int) -> None:
    """Write two seconds in which a small pattern moves along the top of a large one."""
    frames = []
    for left in range(50):
        frame = draw_pattern(number, side=128)
        frame.paste(draw_pattern(0, side=40), (int(1.7 * left), 4))
        frames.append(np.asarray(frame))
    Path(path).parent.mkdir(exist_ok=True)
    write_images(Path(path), frames)


def write_sources() -> None:
    patterns = earlier.PATTERNS
    write_tar("photos/00000.tar", patterns["photos"][:6])
    write_tar("photos/00001.tar", patterns["photos"][6:])
    write_tar("stopped/00000.tar", patterns["stopped"])
    write_tar("estimated/00000.tar", patterns["estimated"])
    write_tar("reviewed/00000.tar", patterns["reviewed"])
    for number in patterns["clips"]:
        write_clip(f"clips/{number}.mp4", number)

    prompts = [{"caption": f"A mosaic with the pattern {n}."} for n in patterns["painted"]]
    Path("painted").mkdir()
    pq.write_table(pa.Table.from_pylist(prompts), "painted/prompts.parquet")
    edits = [{"input": f"{n}.png", "text": "Add a square."} for n in patterns["edits"]]
    save_rows("edits/instructions.jsonl", edits)
    for number in patterns["edits"]:
        draw_pattern(number).save(f"edits/{number}.png")

    notes = [{"text": f"Note {number} describes a mosaic. " * 4} for number in range(30)]
    save_rows("notes/notes.jsonl", notes)

    for path in Path().rglob("*"):
        os.utime(path, (SOURCE_UNIX_S, SOURCE_UNIX_S))


def write_recipe(name: str, source: dict[str, Any], **sections: Any) -> None:
    tree = {"dataset": name, "workspace": "workspace", "scores": [HASHES]}
    tree["sources"] = [{"name": name, "path": name} | source]
    tree["documents"] = {"level": 64}
    # Without the detour through JSON, YAML would write aliases for repeated values.
    plain_tree = json.loads(json.dumps(tree | sections))
    Path(f"{name}.yaml").write_text(yaml.safe_dump(plain_tree, sort_keys=False))


def write_recipes(server_url: str) -> None:
    def ask(model: str, **settings: Any) -> dict[str, Any]:
        return {"base_url": server_url, "model": model, "wait_s": 1} | settings

    tars = {"kind": "webdataset"}
    captions = {"operator": ask("captioner", engine="openai")}
    judge = ask("judge", use="judge", prompt="quality (1 to 5): Is the image sharp?")
    train = {"steps": 1, "epochs": 9, "model": SMALLEST_MODEL, "restrict_text_vocabulary": True}
    write_recipe(
        "photos",
        tars,
        probe={"crop_bars": True},
        scores=[HASHES, {"name": "judge", "operators": [judge]}],
        captions=captions,
        tokenizer={"use": TOKENIZER},
        tokenize={},
        pack={"packing": {"tokens_per_pack": 512}},
        train=train,
    )
    write_recipe("stopped", tars, captions=captions)
    write_recipe("estimated", tars, captions=captions)
    write_recipe(
        "clips",
        {"kind": "folder"},
        media="video",
        scores=[{"name": "heuristics", "operators": ["clarity"]}],
        frames={"flow": {"method": "dis"}},
        transitions={
            "operator": ask("narrator", engine="openai", caption_prompt="describe_clip.txt")
        },
        tokenizer={"use": TOKENIZER},
        tokenize={},
    )
    write_recipe(
        "painted",
        {"kind": "parquet", "caption_column": "caption"},
        generate={"operator": ask("painter")},
    )
    columns = {"images": ["input"], "instruction": "text", "generated": True}
    write_recipe(
        "edits",
        {"kind": "pairs", "columns": columns},
        media="pair",
        generate={"operator": ask("editor")},
    )


def write_reviewed_recipes() -> None:
    """Write the recipes `reviewed` and `best`, and the files to which they refer."""
    kept, _ = earlier.UNLICENSED
    lines = [
        f"00000.tar/{kept:05d},keep",
        f"00000.tar/{earlier.DROPPED_IN_FILE:05d},drop",
        f"00000.tar/{earlier.RECAPTIONED_IN_FILE:05d},keep,{earlier.CORRECTED_CAPTION}",
    ]
    Path("overrides.csv").write_text("\n".join(lines))
    model = {"use": f"{Brightness.__module__}:{Brightness.__name__}"}
    rules = [
        {"name": "licensed", "keep": f"right(key, 5)::INT NOT IN {earlier.UNLICENSED}"},
        {"name": "wide", "keep": "width >= height"},
        COPY_RULE,
        {"name": "bright", "top": 0.8, "by": "brightness"},
    ]
    write_recipe(
        "reviewed",
        {"kind": "webdataset"},
        overrides="overrides.csv",
        scores=[HASHES, {"name": "model", "gate": "rules", "operators": [model]}],
        duplicates={},
        decide={"rules": rules},
        documents={"level": 64, "inversion": 0.5},
        tokenizer={"use": TOKENIZER},
        tokenize={},
        pack={"packing": {"tokens_per_pack": 512}},
    )
    recipe = yaml.safe_load(Path("reviewed.yaml").read_text())
    partial = recipe | {"dataset": "partial", "overrides": None}
    Path("partial.yaml").write_text(yaml.safe_dump(partial, sort_keys=False))
    component = {"name": "best", "recipe": "partial.yaml", "share": 1}
    component["where"] = "right(key, 5)::INT > 60"
    mixture = {"kind": "mixture", "name": "best", "workspace": "workspace"}
    Path("best.yaml").write_text(yaml.safe_dump(mixture | {"components": [component]}))


def write_unified_recipes() -> None:
    """Write the recipe `notes`, and the mixture `unified` of images, clips and these texts."""
    source = {"name": "notes", "kind": "jsonl", "path": "notes"}
    notes = {"media": "text", "dataset": "notes", "workspace": "workspace", "sources": [source]}
    Path("notes.yaml").write_text(yaml.safe_dump(notes | {"tokenize": {}}))
    names = ("reviewed", "clips", "notes")
    components = [{"name": name, "recipe": f"{name}.yaml", "share": 1} for name in names]
    mixture = {"kind": "mixture", "name": "unified", "workspace": "workspace"}
    mixture |= {"components": components, "packing": {"tokens_per_pack": 320}}
    Path("unified.yaml").write_text(yaml.safe_dump(mixture))


def run(*arguments: str, status: int = 0) -> None:
    print(command(*arguments, status=status))


def find_photo(number: int) -> str:
    """Return the sample id of a pattern of `photos`."""
    [sample_id] = select(f"SELECT sample_id FROM samples WHERE caption = 'Alt text {number}'")
    return sample_id


def write_workspace(server: StandIn) -> None:
    """Do what a team does in its first month."""
    run("pack", "photos.yaml")
    run("train", "photos.yaml")
    [checkpoint] = Path("workspace").rglob("step-*")
    run("model", "export", str(checkpoint), earlier.MODEL)

    # The overrides replace the packs, so that only the pin keeps the packs of the checkpoint.
    photos = nextscale.open("photos.yaml")
    photos.drop(find_photo(earlier.DROPPED))
    photos.recaption(find_photo(earlier.RECAPTIONED), earlier.CORRECTED_CAPTION)
    labels = {find_photo(earlier.LABELLED): True}
    save_labels(photos.recipe.storage, "photos", earlier.LABEL, labels)
    run("curate", "photos.yaml")
    run("export", "photos.yaml")
    run("forget", "photos.yaml", "--where", f"caption = 'Alt text {earlier.FORGOTTEN}'")
    run("pack", "photos.yaml", "pack.outdated=rebuild")

    for dataset in ("clips", "painted", "edits"):
        run("curate", f"{dataset}.yaml")
    run("pack", "best.yaml")
    run("pack", "reviewed.yaml", "--tag", earlier.DATASET_TAG)
    run("pack", "unified.yaml", "--tag", earlier.MIXTURE_TAG)
    run("forget", "reviewed.yaml", "--where", f"caption = 'Alt text {earlier.FORGOTTEN_IN_TAGS}'")
    for recipe in ("reviewed", "best", "unified"):
        run("pack", f"{recipe}.yaml")
    Path(SCORED_KEYS).unlink()
    run("estimate", "estimated.yaml", "--rows", "20")
    server.max_answers = len(server.answered) + NUM_ANSWERS_BEFORE_STOP
    run("curate", "stopped.yaml", status=2)


def read_stream() -> dict[str, Any]:
    """Return the state of a stream after its first pack, and the packs that follow."""
    stream = nextscale.PackStream(nextscale.open_packs(earlier.STREAMED_PACKS))
    packs = iter(stream)
    next(packs)
    return {"state": stream.state_dict(), "remaining": list(map(earlier.describe_pack, packs))}


def check_anonymous(private_names: list[str]) -> None:
    """Exit if a file of the project contains one of these names."""
    for path in filter(Path.is_file, Path().rglob("*")):
        content = os.fsencode(path) + path.read_bytes()
        for name in private_names:
            if name.encode() in content:
                sys.exit(f"{FOLDER / path} contains `{name}`: remove it in this script")


def remove_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(uid=0, gid=0, uname="", gname="", deep=False)


def main() -> None:
    [name] = sys.argv[1:] or [FORMAT]
    archive_path = earlier.ARCHIVES / f"format-{name}.tar.xz"
    code_folder = str(Path(nextscale.__file__).parent)
    private_names = [f"{Path.home()}/", sys.prefix, code_folder]

    FOLDER.mkdir()
    with (
        chdir(FOLDER),
        patch.object(socket, "gethostname", return_value="host"),
        patch.object(getpass, "getuser", return_value="user"),
        StandIn(is_earlier=True).serving() as server,
    ):
        write_sources()
        write_recipes(server.url)
        write_reviewed_recipes()
        write_unified_recipes()
        write_workspace(server)
        results = {dataset: earlier.read_results(dataset) for dataset in earlier.FINISHED}
        facts = {"answered": sorted(server.answered), "results": results}
        facts |= {"stream": read_stream(), "weights": earlier.sum_weights()}
        facts["tags"] = earlier.read_tags()
        Path(earlier.FACTS).write_text(json.dumps(facts))
        check_anonymous(private_names)
        with tarfile.open(archive_path, "x:xz", preset=9) as archive:
            for path in sorted(Path().iterdir()):
                archive.add(path, filter=remove_owner)
    shutil.rmtree(FOLDER)
    print(f"{archive_path} has {archive_path.stat().st_size:,} bytes, written by {code_folder}")


if __name__ == "__main__":
    main()
