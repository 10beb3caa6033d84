"""Describe where packs come from, for their card and for the cards of models.

Each folder of packs has a ``provenance.json``, which `pipelines.stages.pack.provenance` writes.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from nextscale.infra.cards import join_sections, markdown_table

PROVENANCE = "provenance.json"
OTHER_LICENCE = "other terms"
Provenance = dict[str, Any]
"""The content of ``provenance.json``. Its lists contain the rows of the card's tables."""


def describe_packs(folders: Sequence[Provenance]) -> str:
    """Return Markdown sections about a folder of packs and the folders that were appended to it."""
    if not folders:
        return "The origin of the packs was not recorded."
    latest = folders[-1]

    def rows_of(key: str) -> list[dict[str, Any]]:
        return [row for folder in folders for row in folder[key]]

    versions = [
        (folder["name"], folder["version"], folder["recipe"], folder["num_packs"])
        for folder in folders
    ]
    samples: Counter[tuple[str, str]] = Counter()
    for row in rows_of("licences"):
        samples[row["source"], row["licence"]] += row["samples"]
    licences = [(*names, count) for names, count in sorted(samples.items())]
    licence_note = (
        "Samples are counted when they are packed, also if they are removed or replaced later. The "
        "licences are taken from the metadata of the samples, and were not verified."
    )
    if any(licence == OTHER_LICENCE for _, licence in samples):
        licence_note += f' Any unusual wording is counted as "{OTHER_LICENCE}".'

    sections = [
        markdown_table(
            "Packs",
            ("name", "version", "recipe", "packs"),
            versions,
            "Each version was appended to the previous one." if len(folders) > 1 else "",
        ),
        _distinct_table("Mixture", latest["components"] if len(latest["components"]) > 1 else []),
        _distinct_table("Sources", rows_of("sources")),
        markdown_table("Licences", ("source", "licence", "samples"), licences, licence_note),
        _distinct_table(
            "Rules",
            _merge_rules(folders),
            "These rules applied at the time of packing. People may have overridden decisions.",
        ),
        _distinct_table("Tokenizers", latest["tokenizers"]),
        _distinct_table("Operators and models", rows_of("operators")),
        _distinct_table(
            "Versions of the data",
            latest["tables"],
            f"The packs of {latest['version']} were computed from these tables with nextscale "
            f"{latest['nextscale']}. The counts include rows that were not packed.",
        ),
    ]
    return join_sections(sections)


def _merge_rules(folders: Sequence[Provenance]) -> list[dict[str, str]]:
    """Return the rules of all folders, with the version of their packs if they have changed."""
    if all(folder["rules"] == folders[0]["rules"] for folder in folders):
        return list(folders[0]["rules"])
    rows = []
    for folder in folders:
        for rule in folder["rules"]:
            versions = [other["version"] for other in folders if rule in other["rules"]]
            applies_to = "all" if len(versions) == len(folders) else ", ".join(versions)
            rows.append(rule | {"packs": applies_to})
    return rows


def _distinct_table(title: str, rows: Sequence[Mapping[str, Any]], note: str = "") -> str:
    """Return a Markdown section with the distinct rows, whose keys are the column names."""
    keys: Iterable[str] = rows[0] if rows else ()
    names = [key.replace("_", " ") for key in keys]
    return markdown_table(title, names, dict.fromkeys(tuple(row.values()) for row in rows), note)
