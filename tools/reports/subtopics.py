"""The report's rings of topics and subtopics (paper, Figure 14), and examples of each subtopic."""

from collections import defaultdict
from collections.abc import Sequence
from typing import NamedTuple

import duckdb

from nextscale.infra.sql.queries import literal
from nextscale.operators.image.topics import SUBTOPIC
from nextscale.pipelines.decisions.snapshot import Decided
from nextscale.tools.pages.rings import Group, RingChart, hue_of, ring_chart
from nextscale.tools.reports.contact_sheets import PICK_ORDER, Choice, Preview
from nextscale.tools.reports.sections import Show

MAX_SUBTOPICS = 200  # All built-in subtopics fit, but a custom operator may write any values.
SUBTOPIC_PREVIEWS = 3
MAX_PREVIEWS = 400  # With many subtopics, each gets fewer previews.


class Subtopic(NamedTuple):
    """The counts and the examples of one subtopic."""

    name: str
    before: int  # The samples that pass all rules.
    after: int  # The sum of their repeats.
    previews: list[Preview]


class Topic(NamedTuple):
    """A topic with its subtopics, the largest first. Its counts include samples without one."""

    name: str
    before: int
    after: int
    hue: int  # The topic's colour in both charts.
    subtopics: list[Subtopic]


class SubtopicSection(NamedTuple):
    """The rings before and after resampling, and the topics that have subtopics."""

    before: RingChart
    after: RingChart
    topics: list[Topic]


def subtopic_section(
    con: duckdb.DuckDBPyConnection, decided: Decided, show: Show
) -> SubtopicSection | None:
    """Return the section, or None unless the samples have subtopics and are balanced by topic."""
    balance = decided.config.balance
    if balance is None or balance.by.strip() != "topic":
        return None
    if SUBTOPIC not in decided.columns(con).names:
        return None

    # Samples that only resampling has rejected have passed all rules.
    passed = (
        "SELECT sample_id, topic, repeats FROM decisions "
        f"WHERE dataset = {literal(decided.dataset)} AND topic IS NOT NULL "
        "AND (status = 'kept' OR starts_with(reason, 'balance:'))"
    )
    subtopics = _largest_subtopics(con, decided, passed, show)
    if not subtopics:
        return None

    totals = con.execute(
        f"SELECT topic, count(*) AS before, sum(repeats)::BIGINT FROM ({passed}) "
        "GROUP BY topic ORDER BY before DESC, topic"
    ).fetchall()
    topics = [
        Topic(name, before, after, hue_of(index), subtopics.get(name, []))
        for index, (name, before, after) in enumerate(totals)
    ]
    before_chart, after_chart = _draw_rings(topics)
    return SubtopicSection(
        before_chart, after_chart, [topic for topic in topics if topic.subtopics]
    )


def _largest_subtopics(
    con: duckdb.DuckDBPyConnection, decided: Decided, passed: str, show: Show
) -> dict[str, list[Subtopic]]:
    """Return the `MAX_SUBTOPICS` largest subtopics among the decisions ``passed``, by topic."""
    scores = f"SELECT sample_id, {SUBTOPIC}::VARCHAR AS name FROM ({decided.scores})"
    # The examples are samples that stay, as far as the subtopic has enough of them.
    example_ids = f"min_by(sample_id, (repeats = 0, {PICK_ORDER}), {SUBTOPIC_PREVIEWS})"
    rows = con.execute(
        f"SELECT topic, name, count(*) AS before, sum(repeats)::BIGINT, {example_ids} "
        f"FROM ({passed}) JOIN ({scores}) USING (sample_id) WHERE name IS NOT NULL "
        f"GROUP BY topic, name ORDER BY before DESC, topic, name LIMIT {MAX_SUBTOPICS}"
    ).fetchall()
    if not rows:
        return {}

    # Each call of `show` searches the table of samples, so all previews are read in one call.
    num_previews = MAX_PREVIEWS // len(rows)
    shown_ids = [sample_id for *_, ids in rows for sample_id in ids[:num_previews]]
    previews = show([Choice(sample_id) for sample_id in shown_ids])
    preview_by_id = dict(zip(shown_ids, previews, strict=True))

    subtopics = defaultdict(list)
    for topic, name, before, after, ids in rows:
        examples = [preview_by_id[sample_id] for sample_id in ids[:num_previews]]
        subtopics[topic].append(Subtopic(name, before, after, examples))
    return subtopics


def _draw_rings(topics: Sequence[Topic]) -> tuple[RingChart, RingChart]:
    """Return the charts before and after resampling, which have the same order and colours."""
    groups_before = []
    groups_after = []
    for topic in topics:
        parts_before = [(subtopic.name, subtopic.before) for subtopic in topic.subtopics]
        parts_after = [(subtopic.name, subtopic.after) for subtopic in topic.subtopics]
        groups_before.append(Group(topic.name, topic.before, parts_before))
        groups_after.append(Group(topic.name, topic.after, parts_after))
    return ring_chart(groups_before), ring_chart(groups_after)
