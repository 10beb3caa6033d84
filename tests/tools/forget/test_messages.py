"""`forget` explains what it needs from the user, and what it has achieved."""

from dataclasses import replace

import pytest

from nextscale.infra.errors import ConfigError, ConfirmationError
from nextscale.infra.store.storage import Storage
from nextscale.infra.tables import forgotten
from nextscale.tools.forget import forget
from nextscale.tools.forget.condition import METADATA
from nextscale.tools.forget.forget import Request
from nextscale.tools.forget.removal import Removal

EMPTY = Removal(frozenset(), frozenset(), frozenset(), frozenset(), frozenset())
NAMES = frozenset(["photos/a.png"])


@pytest.mark.parametrize(
    ("field", "error", "message"),
    [
        ("related", ConfigError, r"share a file \(photos/a\.png\): add --with-copies"),
        ("identical", ConfirmationError, r"also removes other samples .*\(photos/a\.png\)"),
        ("changed", ConfirmationError, r"only met the condition earlier \(photos/a\.png\)"),
        ("ambiguous", ConfirmationError, r"one key \(photos/a\.png\)"),
    ],
)
def test_a_refusal_names_the_other_samples_and_the_reason(field, error, message):
    with pytest.raises(error, match=message):
        forget._require_user_consent(replace(EMPTY, **{field: NAMES}), Request("true"))


def test_the_plan_names_the_samples_that_will_return(tmp_path, capsys):
    storage = Storage(str(tmp_path))
    removal = replace(EMPTY, returning=NAMES)
    forget._print_plan(storage, removal, forget.find_places(storage, removal))
    assert "the next run adds photos/a.png again" in capsys.readouterr().out


@pytest.mark.parametrize("is_verified", [False, True])
def test_only_a_verified_result_claims_that_all_files_were_searched(capsys, is_verified):
    forget._print_result(EMPTY, num_versions=0, gaps=[], is_verified=is_verified)
    output = capsys.readouterr().out
    assert ("removed: no file of the workspace" in output) == is_verified
    assert ("not searched: other files" in output) != is_verified


def test_untested_samples_are_named():
    removal = replace(EMPTY, untested=frozenset(["3 samples in packs/mix"]))
    assert "--where cannot test 3 samples in packs/mix" in forget._describe_untested(removal)


def test_the_advice_for_unknown_fields_and_pending_removals():
    assert METADATA.startswith("Other fields")
    assert "use metadata->>'user'" in METADATA
    assert "is not finished" in forgotten.UNFINISHED
