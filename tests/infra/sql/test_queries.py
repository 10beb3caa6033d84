"""Names and values are quoted in SQL."""

from nextscale.infra.sql.queries import literal, quote


def test_names_are_quoted() -> None:
    assert quote('a"b') == '"a""b"'
    assert literal("it's") == "'it''s'"
