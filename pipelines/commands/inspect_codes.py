"""The command `inspect-codes`."""

import argparse

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.arguments import add_recipe
from nextscale.pipelines.experiments.compare_tokenizers import compare_tokenizers
from nextscale.pipelines.recipes.load import load_recipe
from nextscale.pipelines.reports.inspect.codes import check_options, inspect_codes
from nextscale.tokenize_offline.protocol import TOKENIZER_HELP, parse_tokenizer


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_recipe(parser)
    parser.add_argument(
        "--id",
        action="append",
        default=[],
        help="start of the id of a document or sample; may be repeated (default: a random choice)",
    )
    parser.add_argument("--images", type=int, default=12, help="1 to 200 (default: %(default)s)")
    parser.add_argument("--seed", type=int, default=0, help="of the choice (default: %(default)s)")
    parser.add_argument(
        "--noise-variant", type=int, default=0, help="token table (default: %(default)s)"
    )
    parser.add_argument("--decoder", default="", help="add the images of this diffusion decoder")
    parser.add_argument(
        "--compare",
        action="append",
        default=[],
        metavar="TOKENIZER",
        help=f"instead, show the recipe's tokenizer next to this one: {TOKENIZER_HELP}; may be "
        "repeated",
    )
    parser.add_argument("--output", help="the page (default: inspect-codes.html in the workspace)")


def run_command(args: argparse.Namespace) -> None:
    recipe = load_recipe(args.recipe, args.overrides)
    options = args.id, args.images, args.seed, args.noise_variant, args.output, args.decoder
    others = [parse_tokenizer(value, "--compare") for value in args.compare]
    if not others:
        print("\n".join(inspect_codes(recipe, *options)))
        return
    if args.decoder:
        raise ConfigError("--decoder and --compare are both set: remove one")
    output = check_options(recipe, args.images, args.output)
    print("\n".join(compare_tokenizers(recipe, others, args.id, args.images, args.seed, output)))
