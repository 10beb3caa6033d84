"""Names and values are quoted in SQL."""

from nextscale.infra.sql.queries import literal, quote


def test_quotes_in_names_and_values_are_escaped() -> None:
    assert quote('a"b') == '"a""b"'
    assert literal("it's") == "'it''s'"
