"""Open the pages of `explore` and the reports in Chromium."""

import shutil
import threading
from contextlib import contextmanager
from urllib.parse import urlencode

import pytest
from playwright.sync_api import expect, sync_playwright

from nextscale.tools.reports.explore.server import Snapshots, create_server


@contextmanager
def serve(recipe, port=0):
    snapshots = Snapshots(lambda: recipe)
    server, address = create_server(snapshots, port)
    assert server.socket.getsockname()[0] == "127.0.0.1"
    threading.Thread(target=server.serve_forever).start()
    try:
        yield address
    finally:
        server.shutdown()
        server.server_close()
        snapshots.close()


@pytest.fixture(scope="module")
def browser():
    if (chromium := shutil.which("chromium")) is None:
        pytest.skip("needs chromium")
    expect.set_options(timeout=60_000)  # The default of 5 s is too short for a busy machine.
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium)
        yield browser
        browser.close()


@pytest.fixture
def page(browser):
    """An empty page, which shares no state with those of other tests."""
    with browser.new_context(permissions=["clipboard-read", "clipboard-write"]) as context:
        errors = []
        context.on("weberror", lambda error: errors.append(error.error))
        yield context.new_page()
        assert not errors


def filtered(address, where):
    return f"{address}?{urlencode({'where': where})}"


def show(page, where):
    page.fill("[name=where]", where)
    with page.expect_navigation():
        page.press("[name=where]", "Enter")


def total(page):
    return int(page.inner_text("#total"))
