"""``make demo-compare``: find out whether a rule helps if half of the captions are wrong.

python -m nextscale.examples.demo.compare [key=value ...]
"""

import sys
from collections.abc import Sequence

from nextscale.examples.demo import shapes
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.tools.commands import cli

IMAGES_PER_SCENE = 16


def main(overrides: Sequence[str]) -> int:
    folder = load_recipe("demo_captions").sources[0].storage.root
    shapes.write_shapes(folder, IMAGES_PER_SCENE, shapes.PLAIN, shuffled=0.5)
    return cli.main(["compare", "demo_compare", *overrides])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
