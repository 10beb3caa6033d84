"""``nextscale packs …``"""

from typing import Annotated, Literal

from nextscale.infra.errors import ConfigError
from nextscale.infra.tables.names import Tables
from nextscale.pipelines.commands.options import (
    TOKENIZER_HELP,
    NumCpus,
    Overrides,
    Ray,
    Workspace,
    argument,
    numbers,
    option,
    output,
    print_lines,
    print_next,
)
from nextscale.pipelines.commands.recipe_argument import find_packs

HELP = "Examine packs: inspect, verify, simulate, calibrate."
Packs = Annotated[
    str, argument("the recipe of a dataset or a mixture, or the name of packs (photos-256)")
]


def inspect(
    recipe: Packs,
    number: Annotated[int, argument("of the pack (default: 0)")] = 0,
    workspace: Workspace = None,
    output: Annotated[str | None, output("the page (default: in the workspace)")] = None,
    tokenizer: Annotated[
        str | None, option(f"{TOKENIZER_HELP} (default: that of the tokens)")
    ] = None,
    vocabulary: Annotated[str | None, option("default: that of the tokens", metavar="PATH")] = None,
) -> None:
    """Show one pack as a page: content, attention mask and cost."""
    from nextscale.pipelines.reports.inspect.pack import inspect_pack

    name, place = find_packs(recipe, workspace)
    print_lines(inspect_pack(name, number, place, output, tokenizer, vocabulary))
    print_next("packs verify", recipe, *(["-w", workspace] if workspace else []))


def verify(
    recipe: Packs, workspace: Workspace = None, ray: Ray = None, num_cpus: NumCpus = None
) -> int:
    """Find damaged, missing and wrong packs.

    The exit status is 1 if there are any.
    """
    from nextscale.pipelines.workspace.verify.compare_tables import find_table
    from nextscale.pipelines.workspace.verify.verify import verify_packs

    packs = find_table(*find_packs(recipe, workspace))
    if not Tables.PACKS.includes(packs.record.table):
        raise ConfigError(
            f"{recipe} does not contain packs: `nextscale workspace verify` compares it with a "
            "second table"
        )
    return verify_packs(packs.record.table, packs.storage.root, ray, num_cpus)


def simulate(
    recipe: Annotated[str, argument("a recipe, packs, or a .parquet or .csv file of lengths")],
    workspace: Workspace = None,
    ranks: Annotated[str, option("numbers of ranks", metavar="N,N")] = "8,64,256,1024",
    micro_steps: Annotated[int, option("per step")] = 1,
    zero: Annotated[Literal["1", "2", "3"], option("stage of ZeRO")] = "2",
    token_cap_ratio: Annotated[
        str, option("maximum over average tokens of a pack, for fixed_compute", metavar="R,R")
    ] = "1.0,1.1,1.25",
    tokens_per_pack: Annotated[int | None, option("default: as in the packs, or 20480")] = None,
    batch_size: Annotated[int, option("documents per pack, for batch_padding")] = 4,
    preset: Annotated[str, option("model whose FLOPs are counted")] = "qwen2.5-7b",
    checkpointing: Annotated[bool, option("whether training computes activations twice")] = True,
    tflops: Annotated[float, option("per rank, to report tokens/s")] = 0.0,
    seed: Annotated[int, option("for the order of the documents")] = 0,
    output: Annotated[str | None, output("the page (default: in the workspace)")] = None,
) -> None:
    """Compare packing strategies on a number of ranks."""
    from nextscale.pipelines.reports.simulate.scenario import Scenario
    from nextscale.pipelines.reports.simulate.simulate import format_result, simulate_packing

    scenario = Scenario(
        ranks=numbers(ranks, int, "--ranks"),
        micro_steps=micro_steps,
        zero=int(zero),
        token_cap_ratios=numbers(token_cap_ratio, float, "--token-cap-ratio"),
        tokens_per_pack=tokens_per_pack,
        batch_size=batch_size,
        preset=preset,
        checkpointing=checkpointing,
        tflops=tflops,
        seed=seed,
    )
    result, page = simulate_packing(*find_packs(recipe, workspace), scenario, output)
    print_lines([*format_result(result), "", page])


def calibrate(
    recipe: Packs,
    overrides: Overrides = None,
    workspace: Workspace = None,
    model: Annotated[
        str | None,
        option("a recipe that describes the model, and that KEY=VALUE changes", "--recipe"),
    ] = None,
    pieces: Annotated[int, option("to measure")] = 32,
    repeats: Annotated[int, option("per piece")] = 5,
    output: Annotated[str | None, output("default: calibration.json in the workspace")] = None,
) -> None:
    """Measure the cost of tokens and attended pairs."""
    from nextscale.pipelines.phases.train.calibrate import calibrate_packs

    name, place = find_packs(recipe, workspace)
    print_lines(calibrate_packs(name, place, model, overrides or (), pieces, repeats, output))


COMMANDS = (inspect, verify, simulate, calibrate)
