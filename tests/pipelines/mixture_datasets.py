"""Write a small dataset of each modality, and the recipes and mixtures that use them."""

import json
from pathlib import Path

import av
import numpy as np
import yaml
from PIL import Image

from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage

END = "<|endoftext|>"
USER = "<|im_start|>user\n"
ASSISTANT = "<|im_end|>\n<|im_start|>assistant\n"
CHAT_END = [("<|im_end|>", True), (f"\n{END}", False)]
SOURCES = {
    "photos": ("image", {"kind": "folder"}),
    "edits": ("pair", {"kind": "pairs", "columns": {"images": ["in", "out"], "instruction": "do"}}),
    "talks": ("conversation", {"kind": "jsonl"}),
    "pages": ("web", {"kind": "jsonl"}),
    "clips": ("video", {"kind": "csv"}),
    "texts": ("text", {"kind": "jsonl"}),
}
PACKING = {"packing": {"tokens_per_pack": 600}, "drop_captions": 0}


def picture(number, side=64):
    cells = np.random.default_rng(number).integers(20, 235, (3, 3, 3), np.uint8)
    return Image.fromarray(cells).resize((side, side), Image.Resampling.BICUBIC)


def save(dataset, number, side=64):
    picture(number, side).save(f"{dataset}/{number}.png")
    return f"{number}.png"


def write_rows(dataset, rows):
    Path(f"{dataset}/rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def write_photos(numbers, side=64):
    for number in numbers:
        save("photos", number, side)
        Path(f"photos/{number}.txt").write_text(f"Photo number {number}.")
    return [((f"Photo number {n}.", True), ("target", n), (END, True)) for n in numbers]


def write_edits(edits):
    """Write edits, each a list of inputs and then the output."""
    rows = []
    documents = []
    for *inputs, output in edits:
        files = {"in": [save("edits", n) for n in inputs], "out": save("edits", output)}
        rows.append(files | {"do": f"Make {output}."})
        conditions = (("condition", n) for n in inputs)
        documents.append((*conditions, (f"Make {output}.", False), ("target", output), (END, True)))
    write_rows("edits", rows)
    return documents


def write_talks(talks):
    """Write conversations, each a list of the images that it is about."""
    rows = []
    documents = []
    for index, numbers in enumerate(talks):
        turns = ("user", "<image>" * len(numbers) + "Which?"), ("assistant", f"Answer {index}.")
        messages = [{"role": role, "content": content} for role, content in turns]
        rows.append({"images": [save("talks", n) for n in numbers], "messages": messages})
        question = (
            (USER, False),
            *(("condition", n) for n in numbers),
            ("Which?" + ASSISTANT, False),
        )
        documents.append((*question, (f"Answer {index}.<|im_end|>", True), CHAT_END[1]))
    write_rows("talks", rows)
    return documents


def write_pages(pages):
    """Write web pages, each a list of two images."""
    rows = [
        {
            "texts": [f"Before {a}.", None, f"Before {b}.", None],
            "images": [None, save("pages", a), None, save("pages", b)],
        }
        for a, b in pages
    ]
    write_rows("pages", rows)
    halves = [[((f"Before {n}.", True), ("target", n)) for n in page] for page in pages]
    return [(*first, *second, (END, True)) for first, second in halves]


def write_clips(numbers, starts=(0,)):
    """Write videos in which a small patch circles over a picture, and spans of 3 s."""
    patch = Image.fromarray(np.random.default_rng(0).integers(0, 256, (6, 6, 3), np.uint8))
    rows = ["video,start,end,caption"]
    for number in numbers:
        with av.open(f"clips/{number}.mp4", "w") as video:
            stream = video.add_stream("libx264", rate=8, width=128, height=128, pix_fmt="yuv420p")
            background = picture(number, 128)
            for step in range(8 * (max(starts) + 3)):
                frame = background.copy()
                angle = step / 5
                place = round(44 + 35 * np.cos(angle)), round(44 + 35 * np.sin(angle))
                frame.paste(patch.resize((40, 40)), place)
                video.mux(stream.encode(av.VideoFrame.from_image(frame)))
            video.mux(stream.encode())
        rows += [f"{number}.mp4,{start},{start + 3},Clip {number}." for start in starts]
    Path("clips/spans.csv").write_text("\n".join(rows) + "\n")
    return [((f"Clip {n}.", True), ("target", n), ("target", n), (END, True)) for n in numbers]


def write_texts(numbers):
    write_rows("texts", [{"text": f"Text number {n}."} for n in numbers])
    return [((f"Text number {n}.{END}", True),) for n in numbers]


def write_recipe(dataset, **sections):
    modality, source = SOURCES[dataset]
    tree = {
        "media": modality,
        "dataset": dataset,
        "workspace": "workspace",
        "sources": [{"name": dataset, "path": dataset} | source],
        "tokenize": {},
        "pack": PACKING,
    }
    if modality != "text":
        tree |= {"documents": {"level": 64}, "tokenize": {"operator": {"level": 64}}}
    if modality in ("image", "pair", "video"):
        tree["scores"] = [{"name": "files", "operators": ["clarity"]}]
    if modality == "video":
        flow = {"method": "dis", "short_side": 128}
        tree["frames"] = {"every_s": 1, "max_frames": 2, "flow": flow}
    Path(f"{dataset}.yaml").write_text(yaml.safe_dump(tree | sections))
    return f"{dataset}.yaml"


def write_mixture(name, *components, size=600, **sections):
    """Components are names of datasets, or their fields. Each has ``size`` tokens of images."""
    listed = [{"name": c} if isinstance(c, str) else c for c in components]
    shares = [0.1 if c["name"] == "texts" else 1 for c in listed]
    defaults = (
        {"recipe": f"{c['name']}.yaml", "share": share, "max_epochs": 20}
        for c, share in zip(listed, shares, strict=True)
    )
    tree = {
        "kind": "mixture",
        "name": name,
        "workspace": "workspace",
        "num_tokens": round(size * sum(shares)),
    }
    tree["components"] = [default | c for default, c in zip(defaults, listed, strict=True)]
    Path(f"mixture_{name}.yaml").write_text(yaml.safe_dump(tree | PACKING | sections))
    return f"mixture_{name}.yaml"


def query(sql):
    with catalog.connect(Storage("workspace"), query=sql) as con:
        return con.sql(sql).fetchall()
