"""The command line: ``nextscale COMMAND``. Only the module of the given command is imported."""

import argparse
import importlib
import logging
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from types import ModuleType

from nextscale import __version__
from nextscale.infra.errors import NextscaleError
from nextscale.infra.user_errors import explain_errors

GROUPS = {
    # group: {name: (module in nextscale.pipelines, help)}
    "build a dataset": {
        "init": ("workspace.init", "write a commented recipe for your images, videos or texts"),
        "schema": ("recipes.schema", "print the JSON Schema of recipes, for editors"),
        "estimate": (
            "workspace.estimate.estimate",
            "estimate what a recipe costs and keeps, from a sample",
        ),
        "run": ("run", "run all phases of a recipe, from sources to trained steps"),
        "curate": ("run", "sources -> scores -> decisions -> captions -> documents"),
        "tokenize": ("run", "documents -> text tokens and visual codes"),
        "pack": ("run", "tokens -> balanced packs"),
        "mix": ("mix", "several datasets -> balanced packs with shares of tokens"),
        "export-dataset": ("workspace.export.export", "write the kept images for other trainers"),
        "find-subjects": (
            "experiments.edits.find_subjects",
            "find pairs of images with the same subject",
        ),
    },
    "look at the result": {
        "stats": ("reports.stats", "show the funnel and the distributions of a dataset"),
        "report": ("reports.report", "write an HTML page with the funnel, thresholds and images"),
        "explore": ("reports.explore.server", "filter, search and mark samples on a local page"),
        "search": ("reports.search.search", "find samples by a text or an image"),
        "sql": ("reports.sql", "run a DuckDB query over all tables of a workspace"),
        "explain": ("reports.explain", "show one sample in all tables that it passes through"),
        "audit": ("reports.audit", "find subsets with too many bad samples"),
        "diff": ("reports.diff", "show which decisions and captions have changed since a time"),
        "inspect": (
            "reports.inspect.pack",
            "show one pack as a page: content, attention mask, cost",
        ),
        "inspect-codes": ("commands.inspect_codes", "show images reconstructed from their codes"),
    },
    "manage a workspace": {
        "doctor": ("workspace.doctor", "check the installation, the machine, store and cluster"),
        "status": ("workspace.status", "show which tables are done, stale or missing, and why"),
        "retry": ("workspace.retry", "compute failed rows again, and the tables after them"),
        "debug": ("workspace.debug", "run one unit of a phase in this process, under a debugger"),
        "verify": ("workspace.verify.verify", "check packs for damage, or compare two tables"),
        "compact": ("workspace.compact", "merge the small parts of a dataset that has grown"),
        "gc": ("workspace.gc", "remove earlier versions of tables, and report their sizes"),
        "forget": (
            "workspace.forget.forget",
            "remove samples on request from all tables and packs",
        ),
    },
    "train models": {
        "train": ("phases.train.train", "train the decoder on packs"),
        "calibrate": ("phases.train.calibrate", "measure the cost of tokens and attended pairs"),
        "simulate": (
            "reports.simulate.simulate",
            "compare packing strategies on a number of ranks",
        ),
        "train-tokenizer": ("experiments.tokenizer", "train a visual tokenizer on images"),
        "train-diffusion": (
            "experiments.diffusion",
            "train a diffusion decoder, which adds detail",
        ),
        "reinforce": (
            "experiments.reinforce.reinforce",
            "train an exported model on rewards of its images",
        ),
        "serve-rewards": ("experiments.reinforce.reward_server", "rate images for `reinforce`"),
    },
    "use and evaluate models": {
        "export": ("phases.train.export", "write a trained model as a folder of safetensors"),
        "sample": ("experiments.sample", "generate images and texts with an exported model"),
        "evaluate": ("experiments.evaluate.evaluate", "measure an exported model on held-out data"),
        "compare": (
            "experiments.compare.compare",
            "compare variants of a recipe by the models that they train",
        ),
        "benchmark": (
            "experiments.edits.benchmark",
            "write held-out pairs as a benchmark for image editing",
        ),
        "score-edits": ("experiments.edits.score", "rate the edits of a model on a benchmark"),
    },
}
COMMANDS = {name: command for group in GROUPS.values() for name, command in group.items()}


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command. A user's mistake is one line on stderr, and the exit status is 2."""
    argv = sys.argv[1:] if argv is None else argv
    command = overview().parse_args(argv[:1]).command  # exits for the help or an unknown command
    show_messages()
    try:
        with explain_errors(), _interrupt_at_sigterm():
            module = importlib.import_module(f"nextscale.pipelines.{COMMANDS[command][0]}")
            return module.run_command(parse(module, command, argv[1:])) or 0
    except NextscaleError as error:
        print(f"nextscale {command}: {error}", file=sys.stderr)
        return 2
    except BrokenPipeError:  # the reader of our output has closed it, as `head` does
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes at exit
        return 0
    except KeyboardInterrupt:
        print("\ninterrupted: run the same command again to resume", file=sys.stderr)
        return 130


class _Stderr(logging.Handler):
    """Prints to the current `sys.stderr`, which a `StreamHandler` would only look up once."""

    def emit(self, record: logging.LogRecord) -> None:
        print(record.getMessage(), file=sys.stderr, flush=True)


def show_messages() -> None:
    """Print the progress and the warnings of nextscale to stderr."""
    logger = logging.getLogger("nextscale")
    logger.handlers, logger.propagate = [_Stderr()], False
    logger.setLevel(logging.INFO)


@contextmanager
def _interrupt_at_sigterm() -> Iterator[None]:
    """Treat the signal of schedulers like Ctrl-C, so that a run releases its leases."""
    with ExitStack() as restore:
        with suppress(ValueError):  # in another thread
            handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
            restore.callback(signal.signal, signal.SIGTERM, handler or signal.SIG_DFL)
        yield


def overview() -> argparse.ArgumentParser:
    """Return the parser that lists all commands in their groups."""
    groups = [
        "\n".join([f"{title}:", *(f"  {name:<17}{help_}" for name, (_, help_) in group.items())])
        for title, group in GROUPS.items()
    ]
    parser = argparse.ArgumentParser(
        prog="nextscale",
        description="Convert raw media into packed shards of visual codes and text, and train.",
        epilog="\n\n".join([*groups, "Run `nextscale COMMAND --help` for its arguments."]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--version", action="version", version=__version__)
    parser.add_argument("command", metavar="COMMAND", choices=COMMANDS, help="see below")
    return parser


def parse(module: ModuleType, command: str, argv: Sequence[str]) -> argparse.Namespace:
    """Return a command's arguments. Positional ones may come before or after the options."""
    parser = argparse.ArgumentParser(prog=f"nextscale {command}", description=COMMANDS[command][1])
    module.add_arguments(parser)
    args = parser.parse_intermixed_args(argv)
    for name, value in vars(args).items():
        numbers = value if isinstance(value, list) else [value]
        if any(isinstance(number, int | float) and number < 0 for number in numbers):
            parser.error(f"--{name.replace('_', '-')} is {value}: use at least 0")
    args.command = command
    return args
