"""A plain text that is longer than a pack reaches the packs in pieces, with all its tokens."""

import json
from collections import defaultdict
from pathlib import Path

import pytest

import nextscale
from nextscale.tokenize_offline import text
from nextscale.tools.commands.cli import main


def write_texts(name: str, lengths: range) -> set[str]:
    texts = [" ".join(f"{name}{length} é{i}" for i in range(length)) for length in lengths]
    Path("texts").mkdir(exist_ok=True)
    Path(f"texts/{name}.jsonl").write_text("\n".join(json.dumps({"text": t}) for t in texts))
    return {content + text.END_OF_TEXT for content in texts}


def read_texts(*tables: str) -> set[str]:
    """Return the texts of pack tables, after joining their pieces."""
    pieces = defaultdict(dict)
    for table in tables:
        packs = nextscale.open_packs(table)
        for number in range(len(packs)):
            for document in packs[number].documents:
                [segment] = document.segments
                assert segment.length > 1
                pieces[document.doc_id][document.first_segment] = segment.ids.tolist()
        assert packs.longest()[1] <= packs.metadata.token_cap
    joined = ([id_ for _, ids in sorted(piece.items()) for id_ in ids] for piece in pieces.values())
    return set(map(text.load().decode, joined))


@pytest.mark.parametrize("strategy", ["fixed_compute", "fixed_length"])
def test_training_validation_appended_and_mixed_packs_have_all_tokens(
    tmp_path, monkeypatch, strategy
):
    monkeypatch.chdir(tmp_path)
    packing = {"tokens_per_pack": 64, "strategy": strategy}
    recipe = {
        "media": "text",
        "dataset": "data",
        "workspace": "workspace",
        "sources": [{"name": "mine", "kind": "jsonl", "path": "texts"}],
        "hold_out": 0.3,
        "tokenize": {},
        "pack": {"packing": packing},
    }
    Path("data.yaml").write_text(json.dumps(recipe))
    component = {"name": "texts", "recipe": "data.yaml", "share": 1}
    mixture = {"kind": "mixture", "name": "mix", "workspace": "workspace", "packing": packing}
    Path("mix.yaml").write_text(json.dumps(mixture | {"components": [component]}))

    expected = set()
    for name, lengths in (("a", range(3, 60, 3)), ("b", range(40, 44))):
        expected |= write_texts(name, lengths)
        assert main(["pack", "data.yaml", "--num-cpus", "1"]) == 0
        assert read_texts(*map(str, Path("workspace/packs").iterdir())) == expected
        assert main(["packs", "verify", "data.yaml", "--num-cpus", "1"]) == 0
    assert main(["pack", "mix.yaml", "--num-cpus", "1"]) == 0
    assert read_texts("workspace/packs/mix", "workspace/packs/mix-validation") == expected
