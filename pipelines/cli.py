"""The command line: ``nextscale COMMAND``. Only the module of the given command is imported."""

import argparse
import errno
import importlib
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.metadata import version
from types import ModuleType
from typing import Any

from nextscale.infra.errors import ConfigError, PluginError
from nextscale.infra.store.storage import client_errors

COMMANDS = {
    # name: (module in nextscale.pipelines, help)
    "init": ("manage.init", "write a commented recipe for images, videos, texts or web documents"),
    "schema": ("recipes.schema", "print the JSON Schema of recipes, for editors"),
    "run": ("run", "run all phases of a recipe, from sources to trained steps"),
    "curate": ("run", "sources -> scores -> decisions -> captions -> documents"),
    "tokenize": ("run", "documents -> text tokens and visual codes"),
    "pack": ("run", "tokens -> balanced packs"),
    "mix": ("pack.mixture", "tokens of several datasets -> balanced packs with quotas"),
    "retry": ("manage.retry", "compute failed rows again, and the tables that depend on them"),
    "status": ("manage.status", "show which tables are done, stale or missing, and why"),
    "estimate": ("estimate.estimate", "estimate what a recipe costs and keeps, from a sample"),
    "stats": ("reports.stats", "show the funnel and the distributions of a dataset"),
    "report": ("reports.report", "write an HTML page with the funnel, thresholds and images"),
    "audit": ("reports.audit", "find subsets with too many bad samples, from a random sample"),
    "find-subjects": (
        "edits.find_subjects",
        "find images that may show the same subject, as pairs",
    ),
    "benchmark": ("edits.benchmark", "write held-out pairs as a benchmark for image editing"),
    "score-edits": ("edits.score", "rate the edits of a model on a benchmark"),
    "explain": ("reports.explain", "show one sample in all tables that it passes through"),
    "diff": ("reports.diff", "show which decisions and captions have changed since a time"),
    "sql": ("reports.sql", "run a DuckDB query over all tables of a workspace"),
    "inspect": ("inspect.pack", "show one pack as a page: content, attention mask, cost"),
    "inspect-codes": ("inspect.codes", "show images reconstructed from their codes"),
    "verify": ("verify.verify", "check packs for damage, or compare two tables"),
    "simulate": ("simulate.simulate", "compare packing strategies on a number of ranks"),
    "calibrate": ("train.calibrate", "measure the cost of tokens and attended pairs"),
    "train": ("train.train", "train the decoder on packs"),
    "train-tokenizer": ("train.tokenizer", "train a visual tokenizer on images"),
    "reinforce": ("reinforce.reinforce", "train an exported model on rewards of its images"),
    "serve-rewards": ("reinforce.reward_server", "rate images with operators, for `reinforce`"),
    "train-decoder": ("train.diffusion", "train a diffusion decoder, which adds detail to images"),
    "export": ("train.export", "write a trained model as a folder of safetensors"),
    "sample": ("train.sample", "generate images from a prompt with an exported model"),
    "compact": (
        "manage.compact",
        "merge the small parts of a dataset that has grown in many steps",
    ),
    "gc": ("manage.gc", "remove earlier versions of tables, and report their sizes"),
    "forget": ("forget.forget", "remove samples on request from all tables and packs"),
    "debug": ("manage.debug", "run one unit of a phase in this process, under a debugger"),
}


EXTRAS = {  # of pyproject.toml, by the modules that they install
    "curate": "ray duckdb PIL pillow_heif simplejpeg cv2 open_clip torch torchvision safetensors "
    "jinja2 numba",
    "tokenize": "transformers tiktoken torchmetrics cachetools",
    "train": "deepspeed",
    "diffusion": "diffusers peft",
    "video": "av scenedetect",
}

# Errors of files and stores that users can solve. Other errors of files may be ours.
ACCESS_ERRORS = (PermissionError, ConnectionError, TimeoutError)
DISK_ERRORS = {errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.ENAMETOOLONG, errno.EFBIG}
DISK_ERRORS |= {errno.EIO, errno.ESTALE, errno.ENOTCONN, errno.ENODEV}  # a mount has vanished


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command. A user's mistake is one line on stderr, and the exit status is 2."""
    argv = sys.argv[1:] if argv is None else argv
    command = argv[0] if argv and argv[0] in COMMANDS else None
    if command is None:
        overview().parse_args(argv)  # prints the help, or the unknown command
        return 2
    try:
        module = importlib.import_module(f"nextscale.pipelines.{COMMANDS[command][0]}")
        args = parse(module, command, argv[1:])
        with _interrupts():
            return module.run_command(args) or 0
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        extra = next((extra for extra, names in EXTRAS.items() if package in names.split()), None)
        if extra is None:
            raise
        message = (
            f"{package} is not installed: pip install 'nextscale[{extra}]' (or 'nextscale[all]')"
        )
    except (ConfigError, PluginError) as error:
        message = str(error)
    except BrokenPipeError:  # the reader of our output has closed it, as `head` does
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # Python flushes at exit
        return 0
    except KeyboardInterrupt:
        print("\ninterrupted: run the same command again to resume", file=sys.stderr)
        return 130
    except client_errors("s3://") as error:
        cause: Any = getattr(error, "cause", error)  # Ray wraps the exceptions of workers
        is_file_error = isinstance(cause, OSError) and not isinstance(cause, ACCESS_ERRORS)
        if is_file_error and cause.errno not in DISK_ERRORS:
            raise
        advice = "check the path, permissions, free space and, for S3, the AWS_* variables"
        text = str(cause).partition("Failed to apply UDF")[0].removesuffix(": '")  # Ray's advice
        message = f"{' '.join(text.split()).rstrip('.')}: {advice}"
    print(f"nextscale {command}: {message}", file=sys.stderr)
    return 2


@contextmanager
def _interrupts() -> Iterator[None]:
    """Raise KeyboardInterrupt instead of the error of DuckDB 2.0 while it reads from a store."""
    try:
        yield
    except getattr(sys.modules.get("duckdb"), "Error", ()) as error:
        if "KeyboardInterrupt" in str(error):
            raise KeyboardInterrupt from None
        raise


def overview() -> argparse.ArgumentParser:
    """Return the parser that lists all commands."""
    parser = argparse.ArgumentParser(
        prog="nextscale",
        description="Convert raw media into packed shards of visual codes and text, and train.",
        epilog="Run `nextscale COMMAND --help` for the arguments of a command.",
    )
    parser.add_argument("--version", action="version", version=version("nextscale"))
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    for name, (_, help_) in COMMANDS.items():
        commands.add_parser(name, help=help_)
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


if __name__ == "__main__":
    sys.exit(main())
