"""The start of ``make demo``: the photographs, and a funnel of the rules that need no model.

python -m nextscale.examples.demo.first_look [key=value ...]
"""

import sys
from collections.abc import Sequence

from nextscale.examples.demo.sources import write_photographs
from nextscale.infra.errors import NextscaleError
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.run import run
from nextscale.pipelines.summary.funnel import funnel, funnel_lines
from nextscale.tools.commands.cli import show_messages
from nextscale.tools.reports.report import write_report


def main(overrides: Sequence[str]) -> int:
    show_messages()
    try:
        recipe = load_recipe("demo_first_look", overrides)
        write_photographs(recipe.sources[0].storage.root)
        run(recipe, "curate")
        page = write_report(recipe)
    except NextscaleError as error:
        print(f"demo: {error}", file=sys.stderr)
        return 2
    print("\n".join(funnel_lines(funnel(recipe.storage, recipe.dataset))))
    print(f"\nreport    {page}\n")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
