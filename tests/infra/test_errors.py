"""Errors keep their type and their details when they get a place or travel between processes."""

import pickle

import pytest

from nextscale.infra.errors import ConfigError, ConfirmationError, WrongValueError, prefix_errors
from nextscale.infra.networks.hub import HubOfflineError


@pytest.mark.parametrize(
    "error",
    [
        HubOfflineError("the hub does not answer"),
        WrongValueError("`level` is [1]: expected int", [1]),
        ConfirmationError("9 captions would be lost", "rename the dataset"),
    ],
    ids=lambda error: type(error).__name__,
)
def test_a_place_only_changes_the_start_of_the_message(error: ConfigError) -> None:
    message = str(error)
    with pytest.raises(ConfigError) as caught, prefix_errors("component a"), prefix_errors("b"):
        raise error

    received = pickle.loads(pickle.dumps(caught.value))
    assert type(received) is type(error)
    assert str(received) == f"component a: b: {message}"
