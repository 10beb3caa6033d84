"""The files that the guides' recipes name, with the layouts that their pages describe.

All functions write below the current folder. `INPUTS` finds them by a value in a recipe.
"""

import hashlib
import json
import re
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import duckdb
import numpy as np
import skimage
import yaml
from PIL import Image, ImageOps

from nextscale.examples.demo import pool
from nextscale.infra.store.storage import Storage
from tests.clips import write_images
from tests.conftest import CAPTIONS, published
from tests.pipelines.projects import HASHES, TINY_MODEL, command, save_rows
from tests.pipelines.sources.source_files import parquet, tar
from tests.sample_images import encode
from tests.small_tokenizer import write_small_tokenizer

Tree = dict[str, Any]
ROOT = Path(__file__).parents[2]
PHOTOS = {Path(path).stem: (path, caption) for path, caption in CAPTIONS.items()}
NAMES = ("astronaut", "chelsea", "china", "coffee", "flower")
STORY = (
    "The ferry left the harbour shortly after sunrise, and most of the passengers stayed on deck "
    "to watch the islands pass. A teacher explained to her class how the old lighthouse was built, "
    "while two fishermen argued about the weather that they expected for the evening. "
    "Nobody noticed the seals that were resting on the rocks."
)
OTHER_STORY = (
    "Good bread needs only flour, water, salt and patience. Mix the dough in the evening, leave it "
    "in a cool room until the next morning, and fold it gently before you heat the oven. The crust "
    "is ready when it has turned dark brown and sounds hollow if you knock on it."
)

# These sections complete a dataset's recipe that shows only some sections.
SOURCES = {
    "image": {"kind": "folder", "path": "my/photos"},
    "video": {"kind": "folder", "path": "my/videos"},
    "text": {"kind": "jsonl", "path": "data/web"},
    "web": {"kind": "jsonl", "path": "data/pages"},
    "conversation": {"kind": "jsonl", "path": "data/llava/llava_v1_5_mix665k.json"},
    "pair": {"kind": "pairs", "format": "imgedit", "path": "data/ImgEdit"},
}
PACKING = {
    "tokenizer": {"use": "nextscale", "weights": "small.safetensors"},
    "tokenize": {},
    "pack": {},
}


def complete(tree: Tree) -> Tree:
    """Add the required keys to a dataset's recipe. Only an encoder gets the default scores."""
    media = tree.get("media", "image")
    base = {"dataset": "d", "workspace": "workspace", "sources": [{"name": "s"} | SOURCES[media]]}
    if media == "image" and "encoder" not in tree:
        base["scores"] = [HASHES]
    if tree.get("tokenizer", {}).get("use") == "latent":  # Its calibration needs 16 images.
        base["sources"] = [{"name": "s", "kind": "folder", "path": "crops"}]
        base["documents"] = {"level": 64}
    if media == "video":
        base["scores"] = []
        base["frames"] = {"flow": {"method": "dis", "short_side": 128}}
    return base | tree


def save_recipe(name: str, tree: Tree) -> str:
    """Save a recipe, and write the inputs that it names and that do not exist yet."""
    for value in dict.fromkeys(list_strings(tree)):
        if value in INPUTS and not Path(value).exists():
            INPUTS[value](value, tree)
    Path(name).write_text(yaml.safe_dump(tree, sort_keys=False))
    return name


def list_strings(tree: Any) -> list[str]:
    """Return the strings of a recipe that may name an input."""
    if isinstance(tree, dict):
        values = [value for key, value in tree.items() if key not in ("name", "dataset", "output")]
        return list_strings([*values, *tree.get("mix", ())])
    if isinstance(tree, list):
        return [string for item in tree for string in list_strings(item)]
    return [tree] if isinstance(tree, str) else []


@cache
def load_photo(name: str) -> Image.Image:
    path = Path(skimage.__file__).parents[1] / PHOTOS[name][0]
    with Image.open(path) as image:
        return ImageOps.fit(image.convert("RGB"), (320, 320))


def caption_of(name: str) -> str:
    return PHOTOS[name][1]


def jpeg(name: str, side: int = 320) -> bytes:
    return encode(load_photo(name).resize((side, side)), "JPEG", quality=90)


def edited(name: str) -> bytes:
    """Return a photograph to which a flower was added."""
    image = load_photo(name).copy()
    image.paste(load_photo("flower").resize((80, 80)), (200, 200))
    return encode(image, "JPEG", quality=90)


def write_files(folder: str | Path, files: dict[str, bytes | str]) -> None:
    for name, content in files.items():
        Storage(str(folder)).write(name, content.encode() if isinstance(content, str) else content)


def write_photos(path: str, tree: Tree) -> None:
    """Write photographs with captions and metadata, and a smaller copy of one."""
    files: dict[str, bytes | str] = {}
    for number, name in enumerate(NAMES):
        metadata = {"caption": caption_of(name), "licence": "CC0" if number else "CC BY"}
        metadata |= {"thought": "It needs warm light.", "video_id": name}
        files[f"{name}.jpg"] = jpeg(name)
        files[f"{name}.json"] = json.dumps(metadata | {"face_bboxes": [[0.3, 0.1, 0.6, 0.4]]})
    files |= {"copy.jpg": jpeg("flower", 300), "copy.json": files["flower.json"]}
    if "captions" in tree:
        del files["flower.json"]
    if "my_lab:Cats" in list_strings(tree):  # Readers try this recipe on any folder.
        files = {name: content for name, content in files.items() if name.endswith(".jpg")}
    write_files(path, files)


def write_crops(path: str, tree: Tree) -> None:
    """Write 40 small images, whose aesthetic scores vary."""
    for name in NAMES:
        for number in range(8):
            left, top = 20 * number, 160 * (number % 2)
            crop = load_photo(name).crop((left, top, left + 160, top + 160))
            files = {"jpg": encode(crop, "JPEG", quality=90), "txt": caption_of(name)}
            write_files(path, {f"{name}{number}.{end}": data for end, data in files.items()})


def write_video(path: Path, name: str = "china") -> None:
    """Write a video of 2.4 s, in which a face crosses a photograph that drifts sideways."""
    path.parent.mkdir(parents=True, exist_ok=True)
    scene = np.asarray(load_photo(name).resize((380, 256)))
    face = np.asarray(load_photo("astronaut").crop((95, 20, 191, 116)))
    frames = [scene[:, number // 3 : number // 3 + 352].copy() for number in range(60)]
    for number, frame in enumerate(frames):
        frame[80:176, 4 * number : 4 * number + 96] = face
    write_images(path, frames)


def write_videos(path: str, tree: Tree) -> None:
    write_video(Path(path, "face.mp4"))
    write_files(path, {"face.txt": "A face flies over a palace."})


def write_koala(path: str, tree: Tree) -> None:
    """Write a whole video, a clip that was cut during its download, and their table."""
    write_video(Path(path, "whole.mp4"))
    write_video(Path(path, "cut_3.mp4"), "coffee")
    lines = [
        "videoID,timestamp,caption,motion_score",
        """whole_0,"['0:00:00.200', '0:00:02.300']",A face flies over a palace.,40""",
        """cut_3,"['0:00:17.000', '0:00:19.400']",A face flies over a cup.,""",
    ]
    write_files(path, {"Koala_36M_1.csv": "\n".join(lines)})


def write_reshaped_table(path: str, tree: Tree) -> None:
    """Write the layout of Open-Sora-Plan, and convert it with the guide's script."""
    write_video(Path(path, "a.mp4"))
    row = {"path": "a.mp4", "cap": ["A face flies over a palace."], "cut": [5, 58], "fps": 25}
    write_files(path, {"annotations.json": json.dumps([row])})
    page = (ROOT / "docs/guides/sources.md").read_text(encoding="utf-8")
    [script] = re.findall(r"(?s)```sql\n(COPY.*?)```", page)
    with duckdb.connect() as con:
        con.execute(script)


def write_texts(path: str, tree: Tree) -> None:
    german = "Die Fähre verließ den Hafen kurz nach Sonnenaufgang, und alle blieben an Deck."
    texts = (STORY, f"{STORY} Yes.", german)
    save_rows(f"{path}/0.jsonl", [{"text": text} for text in texts])


def write_chats(path: str, tree: Tree) -> None:
    write_files(path, {"0.parquet": parquet({"prompt": "How do I bake?", "response": OTHER_STORY})})


def write_pages(path: str, tree: Tree) -> None:
    write_files(path, {"a.jpg": jpeg("china")})
    save_rows(f"{path}/0.jsonl", [{"texts": [STORY, None], "images": [None, "a.jpg"]}])


def write_llava(path: str, tree: Tree) -> None:
    rows = []
    for number, name in enumerate(("chelsea", "coffee", "coffee")):
        turns = {"human": "<image>\nWhat is this?", "gpt": caption_of(name)}
        messages = [{"from": role, "value": text} for role, text in turns.items()]
        rows.append({"id": str(number), "image": f"coco/{name}.jpg", "conversations": messages})
        write_files(Path(path).parent, {f"coco/{name}.jpg": jpeg(name)})
    Path(path).write_text(json.dumps(rows))


def write_imgedit(path: str, tree: Tree) -> None:
    """Write edits, some of whose ids pass the gate of the judge's recipe."""
    images = {
        "results_add/0/original.png": jpeg("china"),
        "results_add/0/result.png": edited("china"),
    }
    before, after = images
    row = {"input_images": [before], "output_images": [after]}
    num_rows = 32 if "judge" in list_strings(tree) else 1
    rows = [row | {"prompt": f"Add flower {number}."} for number in range(num_rows)]
    write_files(
        path, {"Parquet/add_part0.parquet": parquet(*rows), "Singleturn/add.tar": tar(images)}
    )


def write_edit_table(path: str, tree: Tree) -> None:
    write_files(path, {"a.jpg": jpeg("coffee"), "b.jpg": edited("coffee")})
    row = {"before": "a.jpg", "after": "b.jpg", "text": "Change the background to a garden."}
    save_rows(f"{path}/edits.jsonl", [row])


def write_edit_files(path: str, tree: Tree) -> None:
    images = {"control_1/a.jpg": jpeg("chelsea"), "control_2/a.jpg": jpeg("flower")}
    images["target/a.jpg"] = edited("chelsea")
    write_files(path, {**images, "target/a.txt": "Add the flower."})


def write_instructions(path: str, tree: Tree) -> None:
    write_files(path, {"a.jpg": jpeg("coffee")})
    save_rows(f"{path}/0.jsonl", [{"input": "a.jpg", "text": "Add a flower.", "task": "add"}])


def write_tars(path: str) -> None:
    folder = path.removesuffix("/{00000..00001}.tar")
    for number, name in enumerate(NAMES[:2]):
        members = {f"{number}.jpg": jpeg(name), f"{number}.txt": caption_of(name).encode()}
        write_files(folder, {f"{number:05}.tar": tar(members)})


def write_art(path: str, tree: Tree) -> None:
    """Write a table, and an excluded one whose row would fail."""
    tables = {"paintings/0.parquet": jpeg("flower"), "sketches/0.parquet": b"<html>"}
    for name, image in tables.items():
        write_files(path, {name: parquet({"image": image, "caption": "A dahlia."})})


def write_coco(path: str, tree: Tree) -> None:
    images = [{"id": number, "file_name": f"{name}.jpg"} for number, name in enumerate(NAMES[:2])]
    captions = [
        {"id": 10 + number, "image_id": number % 2, "caption": caption_of(name)}
        for number, name in enumerate(NAMES[:4])
    ]
    table = json.dumps({"info": {}, "images": images, "annotations": captions})
    write_files(path, {"annotations/captions_train2017.json": table})
    write_files(path, {f"train2017/{name}.jpg": jpeg(name) for name in NAMES[:2]})


def write_urls(path: str, address: str) -> None:
    """Write a table of URLs, and their images to the folder that ``address`` serves."""
    write_files("site", {f"{name}.jpg": jpeg(name) for name in NAMES[:2]})
    rows = [{"URL": f"{address}/{name}.jpg", "TEXT": caption_of(name)} for name in NAMES[:2]]
    write_files(path, {"0.parquet": parquet(*rows)})


def write_prompts(path: str, tree: Tree) -> None:
    write_files(path, {"0.parquet": parquet({"text": "A red fox."}, {"text": "A blue boat."})})


def write_pool(path: str, tree: Tree) -> None:
    write_photos("photos", tree)
    pool.write_pool(pool.read_photographs(Path("photos")), Path("pool"))


def write_benchmark(path: str, tree: Tree) -> None:
    write_files(path, {"test_001.jpg": jpeg("china", 280)})


def write_problems(path: str, tree: Tree) -> None:
    save_rows("gsm8k/test.jsonl", [{"question": caption_of("astronaut"), "answer": "4"}])
    save_rows("gsm8k/train.jsonl", [{"question": caption_of(name)} for name in NAMES])


def write_md5(path: str, tree: Tree) -> None:
    write_files(".", {path: f"{hashlib.md5(jpeg('chelsea')).hexdigest()}  my/photos/cat.jpg\n"})


def write_learned(path: str, tree: Tree) -> None:
    Path(path).write_text(json.dumps({"weights": [0.01] * 1280, "bias": -2}))


def write_my_lab() -> None:
    """Write the module with the code that readers are shown."""
    page = (ROOT / "docs/guides/own-operator.md").read_text(encoding="utf-8")
    Path("my_lab.py").write_text("\n".join(re.findall(r"(?s)```python\n(.*?)```", page)))


def write_export(path: str, tree: Tree) -> None:
    recipe = complete({"media": tree.get("media", "image"), "workspace": "earlier"})
    command("curate", save_recipe("earlier.yaml", recipe))
    command("export", "earlier.yaml", "--format", "folder", "--output", "my_dataset")


def write_component(path: str, tree: Tree) -> None:
    """Write the recipe of a dataset that a mixture, a comparison or a training names."""
    name = Path(path).stem
    recipe: Tree = {"dataset": name, "workspace": tree.get("workspace", "workspace")}
    if name == "texts":
        recipe |= {"media": "text", "scores": [], "tokenize": {}}
    elif name == "videos":
        recipe |= {"media": "video", **PACKING}
    else:
        recipe |= {"scores": [HASHES, {"name": "models", "operators": ["aesthetics"]}], **PACKING}
        recipe["documents"] = {"level": 64}
    recipe["sources"] = [{"name": name} | SOURCES[recipe.get("media", "image")]]

    if name == "photos" and tree["kind"] == "comparison":
        recipe["sources"][0]["path"] = "crops"
        del recipe["tokenizer"]  # The workers of the tests' Ray session have another folder.
        recipe["decide"] = {"rules": [{"name": "aesthetic", "keep": "aesthetic > 1"}]}
        recipe["pack"] = {"packing": {"tokens_per_pack": 512}}
        recipe["train"] = {"steps": 2, "restrict_text_vocabulary": True, "model": TINY_MODEL}
        recipe["evaluate"] = {"num_images": 4, "num_training_images": 4}
    save_recipe(path, complete(recipe))
    if tree["kind"] == "diffusion_training":
        command("run", path, "--until", "tokenize")


def write_packs(path: str, tree: Tree) -> None:
    """Pack the photographs as a mixture, because its packs can have any name."""
    workspace, _, name = path.partition("/packs/")
    recipe = {"workspace": workspace, "dataset": "photos", "documents": {"level": 64}}
    recipe["sources"] = [{"name": "photos"} | SOURCES["image"]]  # as in `write_component`
    save_recipe("packed.yaml", complete(recipe | {"tokenize": {}}))
    component = {"name": "images", "recipe": "packed.yaml", "share": 1}
    mixture = {"kind": "mixture", "name": name, "workspace": workspace, "components": [component]}
    command("pack", save_recipe("earlier.yaml", mixture | {"packing": {"tokens_per_pack": 100}}))


def train(output: str, packs: str, **settings: Any) -> None:
    recipe = {"kind": "decoder_training", "packs": packs, "output": output, "steps": 1}
    recipe |= {"restrict_text_vocabulary": True, "model": TINY_MODEL, "zero_stage": 0}
    command("train", save_recipe("earlier_run.yaml", recipe | settings))


def write_first_run(path: str, tree: Tree) -> None:
    """Train the run that a recipe continues, with the settings that must stay the same."""
    same = {name: value for name, value in tree.items() if name != "continue_from"}
    recipe = same | {"packs": "workspace/packs/early", "output": "first", "steps": 2}
    command("train", save_recipe("first.yaml", recipe))


def write_earlier_stages(path: str, tree: Tree) -> None:
    """Write the packs, the tag and the run that a mixture excludes, and then add a photograph."""
    write_packs("workspace/nextflow/packs/pretrain-256", tree)
    command("pack", "earlier.yaml", "name=photos-256", "--tag", "v1")
    train(path, "workspace/nextflow/packs/pretrain-256")
    write_files("my/photos", {"rocket.jpg": jpeg("rocket"), "rocket.txt": caption_of("rocket")})


def write_model(path: str, tree: Tree) -> None:
    train("sft", "workspace/packs/early")
    command("model", "export", "sft/checkpoints/step-00000001", path)


INPUTS: dict[str, Callable[[str, Tree], object]] = {
    "my/photos": write_photos,
    "photos": write_photos,
    "crops": write_crops,
    "my/videos": write_videos,
    "videos": write_reshaped_table,
    "my/benchmark": write_benchmark,
    "data/koala": write_koala,
    "my/texts": write_texts,
    "data/web": write_texts,
    "data/chats": write_chats,
    "data/pages": write_pages,
    "data/llava/llava_v1_5_mix665k.json": write_llava,
    "data/ImgEdit": write_imgedit,
    "data/table": write_edit_table,
    "data/files": write_edit_files,
    "data/instructions": write_instructions,
    "data/art": write_art,
    "data/coco": write_coco,
    "prompts": write_prompts,
    "prompts.txt": lambda path, _: Path(path).write_text("A red fox.\nA blue boat.\n"),
    "pool/shards": write_pool,
    "gsm8k/test*": write_problems,
    "lists/md5.txt": write_md5,
    "screenshot.json": write_learned,
    "small.safetensors": lambda path, _: write_small_tokenizer(Path(path)),
    "timm/resnet18.a1_in1k": lambda name, _: published(name),
    "my_dataset": write_export,
    "my_dataset/train": write_export,
    "my_dataset/train.jsonl": write_export,
    "photos.yaml": write_component,
    "texts.yaml": write_component,
    "videos.yaml": write_component,
    "workspace/photos/packs/photos-128": write_packs,
    "workspace/nextflow/packs/pretrain-512": write_packs,
    "workspace/packs/early": write_packs,
    "workspace/packs/late": write_packs,
    "first/checkpoints/step-00000002": write_first_run,
    "runs/pretrain-512": write_earlier_stages,
    "model/sft": write_model,
}
