"""The dataset card of an export: its sources, rules, models, counts and licences."""

from collections.abc import Iterable, Sequence

import yaml

from nextscale.infra.sql import catalog
from nextscale.infra.store.storage import Storage
from nextscale.operators.operator import encoder_of, name_of
from nextscale.pipelines.phases.summary.funnel import NOT_SAMPLES, funnel
from nextscale.pipelines.recipes.images import ImageRecipe
from nextscale.pipelines.recipes.recipe import Recipe
from nextscale.pipelines.sources.look_up import LICENCE_KEYS
from nextscale.pipelines.workspace.export.shards import Settings

MAX_LICENCES = 50
_FILES = {"webdataset": "data/**/*.tar", "parquet": "data/**/*.parquet", "imagefolder": "data/**"}


def write_card(recipe: Recipe, export: Storage, settings: Settings, num_rows: int) -> None:
    """Write README.md, whose header tells Hugging Face's `datasets` where the files are."""
    assert isinstance(recipe, ImageRecipe)
    header: dict[str, object] = {"task_categories": ["text-to-image"]}
    if settings.format in _FILES:
        header["configs"] = [{"config_name": "default", "data_files": _FILES[settings.format]}]
    images = "the original files" if settings.images == "original" else f"at level {recipe.level}"
    rules = [
        (rule.name, f"`{rule.keep}`" if rule.keep else f"the best {rule.top:.0%} by `{rule.by}`")
        for rule in (*recipe.decide.rules, *recipe.caption_rules)
    ]
    operators = [operator for group in recipe.scores for operator in group.operators]
    models = [(name_of(op), _model(encoder_of(op) or op)) for op in operators]
    models.append(("captions", _model(recipe.captions.operator) or "of the sources"))
    steps = [s for s in funnel(recipe.storage, recipe.dataset) if not s[0].startswith(NOT_SAMPLES)]
    steps.append(("exported, with repeats and without held-out images", num_rows))
    sections = [
        f"---\n{yaml.safe_dump(header)}---\n\n# {recipe.dataset}",
        f"{num_rows:,} images with captions, selected with nextscale. The images are {images}. "
        "The number includes the repeats of balancing, but not held-out images.",
        _table("Sources", ("source", "licence", "kept images"), _licences(recipe)),
        _table("Selection", ("step", "images"), steps),
        _table("Rules", ("rule", "keeps"), rules),
        _table("Scores and models", ("operator", "downloaded model"), models),
    ]
    export.write("README.md", ("\n\n".join(sections) + "\n").encode())


def _model(operator: object) -> str:
    name, revision = getattr(operator, "model", ""), getattr(operator, "revision", "")
    return f"{name} ({revision})" if name and revision else name or ""


def _licences(recipe: Recipe) -> list[tuple[object, ...]]:
    """Return the most frequent licences in the metadata of each source's kept images."""
    keys = (*LICENCE_KEYS, "licensename")
    values = ", ".join(f"try_cast(s.metadata AS JSON) ->> '$.{key}'" for key in keys)
    sql = (
        f"SELECT s.source, left(coalesce({values}, 'not stated'), 200), count(*) AS n "
        "FROM results JOIN samples AS s USING (sample_id) WHERE dataset = ? AND status = 'kept' "
        f"GROUP BY ALL ORDER BY n DESC, 1, 2 LIMIT {MAX_LICENCES}"
    )
    with catalog.connect(recipe.storage, query=sql) as con:
        return con.execute(sql, [recipe.dataset]).fetchall()


def _table(title: str, names: tuple[str, ...], rows: Iterable[Sequence[object]]) -> str:
    def line(values: Sequence[object]) -> str:
        texts = (f"{value:,}" if isinstance(value, int) else str(value) for value in values)
        return "| " + " | ".join(" ".join(t.replace("|", "\\|").split()) for t in texts) + " |"

    return "\n".join([f"## {title}\n", line(names), "|---" * len(names) + "|", *map(line, rows)])
