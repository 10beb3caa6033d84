"""The references state shared rows once, and each section still names all its rows."""

from docs.tools.shared_rows import MIN_SHARED_WORDS, split_rows

MEANING = "word " * MIN_SHARED_WORDS


def test_only_equal_rows_become_a_link_to_the_section_that_states_them() -> None:
    seed = ("`seed`", "0", MEANING)
    other_seed = ("`seed`", "1", MEANING)
    split = split_rows({"[A](#a)": [seed], "[B](#b)": [seed], "[C](#c)": [other_seed]})
    assert [section.own for section in split.values()] == [[seed], [], [other_seed]]
    assert split["[B](#b)"].describe_shared("keys") == "Shared keys: `seed` (see [A](#a))."


def test_short_rows_are_repeated() -> None:
    name = ("`name`", "The name.")
    assert split_rows({"[A](#a)": [name], "[B](#b)": [name]})["[B](#b)"].own == [name]
