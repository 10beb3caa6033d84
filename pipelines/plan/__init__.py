"""What a run would redo and lose. `nextscale status` prints this plan, and a run checks it.

guard.py      checks the plan before a run, and again before each expensive table
plan.py       what is known about a dataset's tables, and the changes to its samples
changes.py    a line of the plan, and `approve`, the only place that stops a run for it
redone.py     the rows, requests, GPU time and downloads that a phase would take
answers.py    the requests that a phase would send, and those that replace stored answers
fates.py      the comparison of two states, which `stats --since` and the reports also use
losses.py     the states of documents, packs or an export, before and after a run
earlier.py    the versions from which the losses of several runs add up
renames.py    which of the vanished samples only have a new name
previews.py   the effect of missing files and new rules, before any table is written
"""
