"""Write the card of packs, which states their origin and lists the shards for Hugging Face.

Without it, ``load_dataset`` returns the rows of the index. The card also makes the folder a dataset
on the Hub. Users may add a licence and a description.
"""

import re
from collections.abc import Sequence
from typing import Any

import yaml

from nextscale.infra.cards import CARD, join_sections, replace_generated
from nextscale.infra.errors import ConfigError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord
from nextscale.packing.members import INPUT, LAYOUT, TARGET, TEXT, code_dtype
from nextscale.packing.provenance import PROVENANCE, describe_packs
from nextscale.pipelines.stages.pack.provenance import load_provenance
from nextscale.pipelines.summary.mix import describe_mix, load_mix

_INTRODUCTION = (
    "# Tokenized training data\n\n"
    "Each row is a pack: one training sequence of documents with text ids and visual codes. "
    "Its `layout.json` lists their segments. Read the packs with `nextscale.open_packs(FOLDER)`. "
    f"`{PROVENANCE}`, next to the shards, has the facts of this card for programs."
)
SHARDS = "shard-*.tar"

_SEGMENT = {
    "kind": "string",
    "role": "string",
    "loss": "bool",
    "schedule": "string",
    "length": "int64",
}
_DOCUMENT = {
    "doc_id": "string",
    "repeat": "int64",
    "task": "string",
    "source": "string",
    "first_segment": "int64",
}


def write_table_card(storage: Storage, record: TableRecord) -> None:
    """Write the card of a pack table, which covers all of its folders."""
    folders = (part.file.rpartition("/")[0] for part in record.parts)
    shards = [f"{folder}/{SHARDS}" for folder in folders]
    write_card(storage, record.table, shards, record.metadata["num_codes"])


def write_card(storage: Storage, folder: str, shards: Sequence[str], num_codes: int) -> None:
    """Write the dataset card of a folder, or update it and keep the user's additions.

    Args:
        storage: The storage that contains the folder.
        folder: The folder of the card.
        shards: Glob patterns for the shards, relative to the folder.
        num_codes: The size of the tokenizer's codebook, which determines the dtype of the codes.

    Raises:
        ConfigError: The existing card has a header that is not a valid YAML mapping.
    """
    path = f"{folder}/{CARD}"
    old_card = storage.read(path).decode() if storage.exists(path) else ""
    header = re.match(r"---\n(.*?)^---\n", old_card, re.DOTALL | re.MULTILINE)
    try:
        fields = yaml.safe_load(header[1]) if header else {}
        fields |= _describe(shards, num_codes)
    except yaml.YAMLError, TypeError:
        raise ConfigError(
            f"{storage.path(path)} has an invalid header: correct or delete it"
        ) from None

    shard_folders = dict.fromkeys(f"{folder}/{pattern}".rpartition("/")[0] for pattern in shards)
    origin = describe_packs(load_provenance(storage, list(shard_folders)))
    old_text = old_card[header.end() :] if header else old_card
    mix = describe_mix(load_mix(storage, folder))
    text = replace_generated(old_text, join_sections([_INTRODUCTION, mix, origin]))
    new_card = f"---\n{yaml.safe_dump(fields, sort_keys=False)}---\n{text}"
    if new_card != old_card:
        storage.write(path, new_card.encode())


def _describe(shards: Sequence[str], num_codes: int) -> dict[str, Any]:
    """Return the card's YAML header, with the data files and the features.

    Without explicit features, Hugging Face infers them from the first five packs, which may not
    contain images.
    """
    codes = code_dtype(num_codes).name
    dropped_text = [{"name": "ids", "list": "int32"}, {"name": "loss", "dtype": "bool"}]
    documents = [
        *_columns(_DOCUMENT),
        {"name": "segments", "list": _columns(_SEGMENT)},
        {"name": "dropped", "list": dropped_text},
    ]
    return {
        "configs": [
            {"config_name": "default", "data_files": [{"split": "train", "path": list(shards)}]}
        ],
        "dataset_info": {
            "features": [
                {"name": TEXT, "list": "int32"},
                {"name": INPUT, "list": codes},
                {"name": TARGET, "list": codes},
                {"name": LAYOUT, "struct": [{"name": "documents", "list": documents}]},
                *_columns({"__key__": "string", "__url__": "string"}),
            ]
        },
    }


def _columns(types: dict[str, str]) -> list[dict[str, Any]]:
    """Convert dtypes by column name to the list of features that a dataset card uses."""
    return [{"name": name, "dtype": dtype} for name, dtype in types.items()]
