"""Compare the stored outcomes of a workspace with the view that joins all its tables."""

from nextscale.infra.sql import catalog, databases
from nextscale.infra.store.storage import Storage

COLUMNS = "dataset, sample_id, source, status, reason, topic, repeats"
NO_TOKENS = "if(starts_with(not_packed, 'pack:'), NULL, not_packed)"


def check_outcomes(storage: Storage) -> None:
    """Assert that `outcomes` and `results` have the same rows."""
    views = {view.name: view.sql for view in catalog.make_views(storage, "outcomes results")}
    assert ("outcomes" in views) == ("results" in views)
    if "outcomes" not in views:
        return
    stored = f"SELECT {COLUMNS}, no_tokens FROM ({views['outcomes']}) ORDER BY ALL"
    joined = f"SELECT {COLUMNS}, {NO_TOKENS} FROM ({views['results']}) ORDER BY ALL"
    with databases.borrow(storage, threads=1) as con:
        assert con.execute(stored).fetchall() == con.execute(joined).fetchall()


def count_joins(storage: Storage) -> int:
    """Return the number of joins in the view `outcomes`."""
    [view] = [view for view in catalog.make_views(storage, "outcomes") if view.name == "outcomes"]
    return view.sql.count(" JOIN ")
