"""The quality benchmark counts each kind of mistake, and its labels are consistent."""

import csv
from itertools import pairwise

from benchmarks.quality.videos import LABELS, Document, Label, Video, compare
from nextscale.operators.video.shot_cuts import Cut


def test_each_mistake_is_counted():
    # A label has a start and an end in seconds, a name, and the number of its shot.
    labels = [
        Label(0, 4, "good", 0),
        Label(4, 8, "good", 1),
        Label(8, 9, "transition", 2),
        Label(9, 12, "overlay", 3),
        Label(12, 20, "good", 4),
    ]
    # A document has a span and the times of its frames, in seconds.
    documents = [
        Document((0, 8), [1, 5], has_empty_frame=False),  # It has two shots.
        Document((8.5, 12), [8.6, 8.8], has_empty_frame=False),  # It shows the transition.
        Document((12, 15), [12, 14], has_empty_frame=False),
        Document((15, 17), [15, 16], has_empty_frame=True),
    ]
    cuts = [Cut(8, 8.5), Cut(12.04, 12.04), Cut(15, 15)]
    video = Video("a", labels, cuts, [document.span for document in documents], documents)
    # A second video with the same footage "a" repeats the third document.
    copy = Video("a", labels[4:], documents=documents[2:3])

    # The second cell of each Markdown row contains the count.
    counts = [result.table_row().split(" | ")[1] for result in compare([video, copy])]
    # The cut at 4 s is missed, the transition is found, and the cut at 15 s is false. The documents
    # keep 13 of 16 good seconds (also in long shots) and all 3 seconds of the overlay.
    assert counts[:6] == ["1 of 2", "1 of 1", "1 of 3", "13 of 16", "13 of 16", "3 of 3"]
    # The faulty documents have two shots, the transition or an empty frame, or are a copy.
    assert counts[-1] == "4 of 5"


def test_the_labels_of_a_video_have_no_gaps():
    rows = csv.DictReader(LABELS.read_text(encoding="utf-8").splitlines())
    for before, after in pairwise(rows):
        is_same_video = all(before[name] == after[name] for name in ("repository", "path"))
        # A label starts where the previous one ends. The first label of a video starts at 0.
        assert after["start_s"] == (before["end_s"] if is_same_video else "0.000")
