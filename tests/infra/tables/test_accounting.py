"""Costs follow from prices, and every use is counted once."""

import pytest

from nextscale.infra.tables.accounting import (
    USED,
    Account,
    Prices,
    charge_to,
    current_account,
    take_used,
)


def test_the_cost_is_the_sum_of_each_usage_times_its_price() -> None:
    prices = Prices(cpu_hour=0.04, gpu_hour=2.5, million_tokens=0.3, thousand_images=40)
    usage = {"cpu_s": 1.0, "reserved_cpu_s": 7200.0, "gpu_s": 1800.0}
    usage |= {"vlm_tokens": 2_000_000.0, "generated_images": 50.0}
    # The terms are 2 reserved CPU hours, 0.5 GPU hours, 2 million tokens and 50 images.
    assert prices.cost(usage) == pytest.approx(0.08 + 1.25 + 0.6 + 2)
    assert Prices().cost(usage) == 0


@pytest.mark.parametrize("price", [{"cpu_hour": -1.0}, {"gpu_hour": float("nan")}])
def test_negative_and_nan_prices_are_rejected(price: dict[str, float]) -> None:
    [name] = price
    with pytest.raises(ValueError, match=f"{name} is .*: use"):
        Prices(**price)


def test_usage_is_reported_only_once() -> None:
    # The first call discards the usage of earlier tests.
    take_used()
    USED["images"] += 3
    assert take_used()["images"] == 3
    assert not any(take_used().values())


def test_accounts_end_with_their_block() -> None:
    before = current_account()
    with charge_to(Account("web.yaml", "web")):
        assert current_account().dataset == "web"
    assert current_account() == before
