"""Captions, a judge and a starter recipe, and readers of the texts in documents and packs."""

from collections import Counter
from pathlib import Path

import numpy as np
import pyarrow as pa
from PIL import Image

import nextscale
from nextscale.tokenize_offline import text
from nextscale.tools.init import init

SCRIPT = "<script>document.title='owned'</script>\"'><img src=x onerror=alert(1)>"
HOSTILE_CAPTIONS = [
    SCRIPT,
    '\'; DROP TABLE captions; --\n\n\t"quoted" \\ {caption} {metadata} %s {{ 7 * 7 }} {% x %}',
    "nul \x00 bell \x07 \x1b[31m in the middle of a harbour",
    "half \ud83d a pair, and \udfff another, over a harbour",
    "\u202eturned round\u202c, \ufeff\u2028\u2029 \U0001f469‍\U0001f680 over a harbour",
    "]]></caption><!-- " + "a very long harbour, " * 50_000,
    "",
    "x" * 1_000_000,
]
JUDGE = {
    "use": f"{__name__}:judge_caption",
    "reads": ["image", "caption"],
    "columns": {"fit": "float64"},
}
WRITTEN_CAPTION = "A mosaic of coloured squares."
CHEAP = {
    "scores": [{"name": "files", "operators": ["perceptual_hash"]}],
    "duplicates": {},
    "decide.rules": [
        {"name": "duplicate", "keep": "NOT (exact_duplicate OR perceptual_duplicate)"}
    ],
    "documents.level": 64,
    "tokenize.operator.level": 64,
    "pack.packing.tokens_per_pack": 256,
}


def judge_caption(batch):
    captions = batch["caption"].to_pylist()
    fits = [None if caption is None else float("colours" in caption) for caption in captions]
    return batch.append_column("fit", pa.array(fits, pa.float64()))


def save_captioned_images(*captions):
    for number, caption in enumerate(captions):
        cells = np.random.default_rng(number).integers(0, 255, (6, 6, 3), np.uint8)
        Image.fromarray(cells).resize((96, 96)).save(f"data/{number}.png")
        if caption:
            Path(f"data/{number}.txt").write_text(caption)


def load_starter(changes=None):
    if not Path("images.yaml").exists():
        init.create_recipe("images", "data", offline=True)
    return nextscale.load_recipe("images.yaml", CHEAP | (changes or {}))


def texts_of(recipe):
    """Return the texts of each document, by the name of its file."""
    sql = (
        "SELECT key, [s.text FOR s IN segments IF s.kind = 'text'] FROM results "
        "JOIN documents USING (doc_id) WHERE status = 'kept' ORDER BY key"
    )
    return dict(nextscale.connect(recipe).sql(sql).fetchall())


def packed_texts(name):
    """Return the texts of each document's repeats, including dropped prompts."""
    packs = nextscale.open_packs(f"workspace/packs/{name}")
    texts = {}
    for document in (d for i in range(len(packs)) for d in packs[i].documents):
        segments = (s for s in (*document.dropped, *document.segments) if s.kind == "text")
        decoded = text.load().decode([id_ for s in segments for id_ in s.ids.tolist()])
        texts.setdefault(document.doc_id, Counter())[decoded.removesuffix("<|endoftext|>")] += 1
    return sorted(texts.values(), key=len)
