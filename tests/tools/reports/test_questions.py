"""The notebook of analysts runs on a workspace, and every chart shows data."""

import base64
import io
from dataclasses import replace
from pathlib import Path

import nbformat
import numpy as np
import pytest
from nbclient import NotebookClient
from PIL import Image

from nextscale.pipelines.decisions.duplicates.find import Duplicates

NOTEBOOK = Path(__file__).parents[3] / "infra/questions.ipynb"


def charts(notebook):
    """Return the image of each cell that has one, as pixels [h, w, 3]."""
    for cell in notebook.cells:
        for output in cell.get("outputs", ()):
            assert output.output_type != "stream", output.text
            if "image/png" in output.get("data", {}):
                image = Image.open(io.BytesIO(base64.b64decode(output.data["image/png"])))
                yield np.asarray(image.convert("RGB"), np.int16)


@pytest.mark.integration
def test_each_of_the_ten_questions_has_a_chart_with_data(
    curated, curate_here, write_tokens, monkeypatch
):
    curate_here(replace(curated, duplicates=Duplicates()))
    write_tokens(curated)
    monkeypatch.setenv("NEXTSCALE_WORKSPACE", curated.workspace)
    notebook = nbformat.read(NOTEBOOK, as_version=4)
    # The saved notebook already has its charts, for readers who do not run it.
    assert len(list(charts(notebook))) == 10
    NotebookClient(notebook, timeout=240, kernel_name="python3").execute()
    images = list(charts(notebook))
    assert len(images) == 10
    for number, pixels in enumerate(images, 1):
        # Axes and texts are grey, so coloured pixels are data.
        # A pixel is coloured if its channels differ clearly, and a chart needs more than a few.
        is_coloured = np.ptp(pixels, axis=2) > 40
        assert is_coloured.sum() > 300, f"chart {number} does not show any data"
