"""The funnel has a column for each source, and SQL finds the reasons that it prints."""

import re
from html import unescape
from pathlib import Path

from nextscale.pipelines.summary import funnel
from tests.pipelines.projects import command, save_recipe, save_rows, select


def test_stats_and_the_report_show_why_a_source_is_cut(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # Resampling keeps 2 texts of each topic. The text of "short" fails the rule.
    topics = {"news": ["<b>"] * 5 + ["cats"], "blogs": ["dogs"] * 3 + ["short"]}
    for source, names in topics.items():
        texts = ["Hi" if name == "short" else f"{source} text {n}" for n, name in enumerate(names)]
        rows = [{"text": text, "about": name} for text, name in zip(texts, names, strict=True)]
        save_rows(f"{source}/rows.jsonl", rows)
    recipe = save_recipe(
        "texts",
        media="text",
        sources=[{"name": name, "kind": "jsonl", "path": name} for name in topics],
        decide={
            "rules": [{"name": "short", "keep": "num_words > 1"}],
            "balance": {"by": "metadata ->> 'about'", "cap": 2},
        },
    )
    command("curate", recipe)

    def stats() -> str:
        return re.sub(" +", " ", command("stats", recipe))

    assert (
        "step count of seen blogs news\n"
        "seen 10 100.0% 4 6\n"
        "rejected short 1 10.0% 1 0\n"
        "rejected balance:<b> 3 30.0% 0 3\n"
        "rejected balance:dogs 1 10.0% 1 0\n"
        "kept 5 50.0% 2 3\n"
        "kept of seen 50.0% 50.0%\n"
        "documents 5 50.0% 2 3\n"
    ) in stats()
    assert select("SELECT reason, count(*) FROM results WHERE reason <> '' GROUP BY 1") == [
        ("balance:<b>", 3),
        ("balance:dogs", 1),
        ("short", 1),
    ]

    # Many topics are summed up, and many sources get a line each.
    monkeypatch.setattr(funnel, "MAX_TOPIC_STEPS", 1)
    monkeypatch.setattr(funnel, "MAX_WIDTH", 40)
    assert (
        "blogs 4 2 50.0% 1 rejected short, 1 rejected by resampling of other topics\n"
        "news 6 3 50.0% 3 rejected balance:<b>\n"
    ) in stats()

    command("report", recipe)
    page = Path("workspace/report-texts.html").read_text()
    [table] = re.findall(r'(?s)<table id="sources">.*?</table>', page)
    assert " ".join(unescape(re.sub("<.*?>", " ", table)).split()).startswith(
        "by source blogs news seen 4 6 rejected short 25.0% 1 0 "
        "rejected by topic resampling 25.0% 1 50.0% 3 remaining 50.0% 2 50.0% 3"
    )
