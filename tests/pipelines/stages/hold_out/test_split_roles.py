"""The validation split in tasks equals a plain implementation, however its rows are divided."""

import random
from collections import defaultdict

import pyarrow as pa
import pytest

from nextscale.infra.draws import Purpose, uniform
from nextscale.infra.sql.queries import scan_files
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables.records import TableRecord, save_record
from nextscale.pipelines.stages.hold_out import split_roles
from nextscale.pipelines.stages.hold_out.split_roles import SplitPart, choose_roles

TABLE = "held_out/d"
SHARE = 0.2
MAX_KEYS = 4


def draw_samples(rng, first, count):
    """Return samples with copies, groups of duplicates, sessions, and a logo in many files."""
    samples = []
    for number in range(first, first + count):
        key = f"file {rng.randrange(3 * (first + count))}"
        samples.append(
            {
                "sample_id": f"s{number}",
                "session": rng.choice([None, None, f"session {rng.randrange(20)}"]),
                "turn": rng.random(),
                "custom_key": rng.choice([None] * 9 + ["owner"]),
                "default_key": key,
                "files": [key, rng.choice([None, "logo", f"file {rng.randrange(200)}"])],
                "groups": [rng.choice([None, f"group {rng.randrange(30)}"])],
                "is_kept": rng.random() < 0.7,
                "share": SHARE,
                "dataset": 0,
            }
        )
    return samples


def plain_roles(samples, draws):
    """Return the role of each held-out sample, and add the new keys to ``draws``."""
    keys = {}
    for sample in samples:
        turns = [other for other in samples if other["session"] == sample["session"] is not None]
        first = min(turns, key=lambda turn: turn["turn"], default=sample)
        keys[sample["sample_id"]] = sample["custom_key"] or first["default_key"]

    inherited = defaultdict(list)
    kept = [sample for sample in samples if sample["is_kept"]]
    for sample in kept:
        copies = [other for other in samples if other["groups"] == sample["groups"] != [None]]
        copy_keys = (keys[copy["sample_id"]] for copy in copies)
        inherited[keys[sample["sample_id"]]] += [draws[key] for key in copy_keys if key in draws]
    for key, candidates in inherited.items():
        draws.setdefault(key, max(candidates, default=uniform(Purpose.VALIDATION_SPLIT, key)))
    chosen = {sample["sample_id"] for sample in kept if draws[keys[sample["sample_id"]]] < SHARE}

    users = defaultdict(set)
    for sample in samples:
        for link in filter(None, [*sample["files"], *sample["groups"], keys[sample["sample_id"]]]):
            users[link].add(sample["sample_id"])
    roles = {}
    for link, ids in users.items():
        is_rare = link.startswith("group") or len({keys[id_] for id_ in ids}) <= MAX_KEYS
        if ids & chosen and (is_rare or link in {keys[id_] for id_ in chosen}):
            roles |= dict.fromkeys(ids, "related")
    return roles | dict.fromkeys(chosen, "validation")


def roles_of(storage, samples):
    """Store the samples in parts of 25 rows, and return the result of `choose_roles`."""
    parts = []
    for start in range(0, len(samples), 25):
        path = f"inputs/{len(samples)}-{start}.pq"
        rows = pa.Table.from_pylist(samples).slice(start, 25)
        storage.write_rows(path, rows)
        parts.append(SplitPart(f"a/{start:05d}", len(rows), f"FROM {scan_files(storage, [path])}"))
    roles = choose_roles(storage, TABLE, str(len(samples)), parts).to_pylist()
    save_record(storage, TableRecord(TABLE, str(len(samples)), "", "sample_id", ()))
    assert all(row["part"] == int(row["sample_id"][1:]) // 25 for row in roles)
    return {row["sample_id"]: row["role"] for row in roles}


def check_growth(storage, seed):
    rng = random.Random(seed)
    samples = []
    draws = {}
    for count in (60, 50):
        samples += draw_samples(rng, len(samples), count)
        expected = plain_roles(samples, draws)
        assert set(expected.values()) == {"validation", "related"}
        assert roles_of(storage, samples) == expected
    assert any(draw != uniform(Purpose.VALIDATION_SPLIT, key) for key, draw in draws.items())


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("group_bytes", [split_roles.GROUP_BYTES, 8000])
def test_a_growing_dataset_gets_the_roles_of_a_plain_implementation(
    seed, group_bytes, tmp_path, monkeypatch
):
    monkeypatch.setattr(split_roles, "GROUP_BYTES", group_bytes)
    monkeypatch.setattr(split_roles, "MAX_SHARING", MAX_KEYS)
    check_growth(Storage(str(tmp_path)), seed)


@pytest.mark.integration
@pytest.mark.usefixtures("ray_session")
def test_ray_gives_the_same_roles(tmp_path, monkeypatch):
    monkeypatch.setattr(split_roles, "_SAMPLE_BYTES", split_roles.GROUP_BYTES // 20)
    monkeypatch.setattr(split_roles, "MAX_SHARING", MAX_KEYS)
    check_growth(Storage(str(tmp_path)), seed=0)


def test_the_draws_of_an_interrupted_update_do_not_count(tmp_path, monkeypatch):
    monkeypatch.setattr(split_roles, "GROUP_BYTES", 8000)
    monkeypatch.setattr(split_roles, "MAX_SHARING", MAX_KEYS)
    storage = Storage(str(tmp_path))
    rng = random.Random(0)
    draws = {}
    samples = draw_samples(rng, 0, 5)
    assert roles_of(storage, samples) == plain_roles(samples, draws)

    samples += draw_samples(rng, 5, 95)
    choose = split_roles._Job.choose_samples
    calls = []

    def interrupt(job, rows):
        calls.append(choose(job, rows))
        if len(calls) == 2:
            raise KeyboardInterrupt
        return calls[-1]

    monkeypatch.setattr(split_roles._Job, "choose_samples", interrupt)
    with pytest.raises(KeyboardInterrupt):
        roles_of(storage, samples)
    assert roles_of(storage, samples) == plain_roles(samples, draws)
