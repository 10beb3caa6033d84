"""The geometry of the chart with two rings."""

from nextscale.tools.pages.rings import Group, ring_chart


def test_parts_start_at_their_group_and_leave_a_gap_for_its_other_rows() -> None:
    chart = ring_chart([Group("a", 50, [("x", 25)]), Group("b", 50, [("y", 25), ("z", 25)])])
    # The outlines start at the top, the bottom and the left of their ring's outer edge.
    assert {sector.name: sector.path.split()[0] for sector in chart.sectors} == {
        "a": "M0.0,-128.0",
        "x": "M0.0,-248.0",
        "b": "M0.0,128.0",
        "y": "M0.0,248.0",
        "z": "M-248.0,0.0",
    }
    # The labels are at the right and the left of the inner ring, and both are upright.
    assert [sector.label_transform for sector in chart.sectors if sector.is_inner] == [
        "translate(88.0,0.0) rotate(0.0)",
        "translate(-88.0,0.0) rotate(360.0)",
    ]


def test_a_single_group_fills_its_ring() -> None:
    [sector] = ring_chart([Group("a", 3, [])]).sectors
    assert sector.path.startswith("M0.0,-128.0 A128,128 0 0 1 0.0,128.0 A128,128 0 0 1 0.0,-128.0")


def test_small_sectors_have_no_label_and_invisible_ones_are_merged() -> None:
    parts = [("large", 9_900), ("x", 15), ("small", 69), ("y", 15), ("empty", 0)]
    chart = ring_chart([Group("a", 9_999, parts), Group("invisible", 1, [("z", 1)])])
    drawn = [(row.name, row.num_rows, bool(row.label_transform)) for row in chart.sectors]
    assert drawn == [
        ("a", 9_999, True),
        ("large", 9_900, True),
        ("small", 69, False),
        ("2 more", 30, False),
    ]
    assert ring_chart([Group("a", 0, [("x", 0)])]).sectors == ()
