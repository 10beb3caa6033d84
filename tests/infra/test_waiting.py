"""A slow step is announced once, and a fast one is not."""

import threading

import pytest

from nextscale.infra import waiting
from nextscale.infra.waiting import announce_if_slow


def join_timers():
    """Wait until all timers of `announce_if_slow` have fired or are cancelled."""
    for thread in threading.enumerate():
        if isinstance(thread, threading.Timer) and thread.function.__name__ == "announce":
            thread.join()


@pytest.mark.parametrize(("is_needed", "expected"), [(True, "decoding\n"), (False, "")])
def test_a_slow_step_is_announced_if_that_is_needed(monkeypatch, capsys, is_needed, expected):
    monkeypatch.setattr(waiting, "NOTICE_S", 0)
    with announce_if_slow("decoding", lambda: is_needed):
        join_timers()
    assert capsys.readouterr().err == expected


def test_a_step_that_fails_at_once_is_never_announced(capsys):
    with pytest.raises(ZeroDivisionError), announce_if_slow("decoding"):
        _ = 1 / 0
    join_timers()
    assert capsys.readouterr().err == ""
