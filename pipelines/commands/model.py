"""``nextscale model …`` and ``nextscale compare``."""

from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from typer import Context

from nextscale.infra.errors import ConfigError
from nextscale.pipelines.commands.options import (
    TOKENIZER_HELP,
    NumCpus,
    Overrides,
    Ray,
    Yes,
    argument,
    load,
    numbers,
    option,
    output,
    print_lines,
    print_next,
    run_confirmed,
)
from nextscale.pipelines.commands.recipe_argument import only_recipe

if TYPE_CHECKING:
    from nextscale.pipelines.phases.train.trained_model import Generation

HELP = "Use trained models: export, sample, evaluate, serve-rewards."
Mode = Literal["image", "text", "reason", "interleaved"]
Benchmark = Literal["geneval", "dpg", "wise"]

Model = Annotated[str, argument("the folder of an exported model")]
Tokenizer = Annotated[str | None, option(f"{TOKENIZER_HELP} (default: that of the model)")]
Vocabulary = Annotated[str | None, option("text vocabulary (default: Qwen2.5's)")]
Decoder = Annotated[str | None, option("folder of a diffusion decoder")]
Device = Annotated[str, option("cpu, cuda or cuda:N; auto: a GPU if one is available")]
# Options with the name of a field of `Generation` are read by `_generation`.
Level = Annotated[int | None, option("default: as in training")]
Aspect = Annotated[str | None, option("default: that of the last image, or 1:1", metavar="W:H")]
Temperature = Annotated[float | None, option("of codes (default: 0.6)")]
TopK = Annotated[int | None, option("sample from k codes or words (default: all)")]
TopP = Annotated[float | None, option("probability mass to sample from (default: 1)")]
Guidance = Annotated[
    str | None, option("towards the prompt; 1: none. 1,1,3: by scale (default: 3.0)")
]
Seed = Annotated[int | None, option("of the first result (default: 0)")]
BatchSize = Annotated[int | None, option("prompts that are sampled together (default: 16)")]


def _generation(values: dict[str, Any]) -> "Generation":
    """Return the settings that the options of a command contain. Raises ConfigError."""
    from nextscale.pipelines.phases.train.trained_model import Generation

    given = {field.name: values.get(field.name) for field in fields(Generation)}
    if given["guidance"] is not None:
        scales = numbers(given["guidance"], float, "--guidance")
        given["guidance"] = scales if len(scales) > 1 else scales[0]
    return Generation(**{name: value for name, value in given.items() if value is not None})


def compare(
    experiment: Annotated[str, argument("a YAML file with `kind: comparison`")],
    overrides: Overrides = None,
    ray: Ray = None,
    num_cpus: NumCpus = None,
    dry_run: Annotated[
        bool, option("prepare the data, and only estimate the trainings", "--dry-run")
    ] = False,
    yes: Yes = False,
) -> None:
    """Compare variants of a recipe by the models that they train."""
    from nextscale.pipelines.experiments.compare.compare import compare

    run = partial(compare, experiment, overrides or (), ray_address=ray, num_cpus=num_cpus)
    result = run_confirmed(lambda yes: run(yes=yes, dry_run=dry_run), yes)
    if result is None:
        print_next("compare", experiment, overrides=overrides)
    else:
        print_lines(result.lines())


def export(
    checkpoint: Annotated[str, argument("a step-… folder of a run's checkpoints")],
    folder: Annotated[str, argument("the folder to write")],
    dtype: Annotated[Literal["bfloat16", "float32"], option("of the weights")] = "bfloat16",
) -> None:
    """Write a trained model as a folder of safetensors."""
    import torch

    from nextscale.trainer.export import export

    export(checkpoint, folder, getattr(torch, dtype))
    print(f"The model is in {folder}")
    print_next("model sample", folder, "a red bus")


def sample(
    context: Context,
    model: Model,
    prompt: Annotated[str | None, argument('the text; "" for an unconditional image')] = None,
    prompts: Annotated[str | None, option("a file with a prompt per line", metavar="FILE")] = None,
    image: Annotated[
        list[str] | None,
        option("an image to edit or to write about; may be repeated", metavar="FILE"),
    ] = None,
    mode: Annotated[
        Mode | None,
        option(
            "what follows: an image, a text, a text and then an image (reason), or both until the "
            "model ends the document. Default: text after an --image without a prompt, else image"
        ),
    ] = None,
    images: Annotated[int, option("results per prompt")] = 1,
    chat: Annotated[
        bool | None, option("whether the prompt is a message in ChatML (default: as in training)")
    ] = None,
    text_temperature: Annotated[float | None, option("default: 0, the most likely words")] = None,
    max_tokens: Annotated[int | None, option("of a text (default: 256)")] = None,
    max_images: Annotated[int | None, option("of a document (default: 8)")] = None,
    level: Level = None,
    aspect: Aspect = None,
    temperature: Temperature = None,
    top_k: TopK = None,
    top_p: TopP = None,
    guidance: Guidance = None,
    seed: Seed = None,
    batch_size: BatchSize = None,
    tokenizer: Tokenizer = None,
    vocabulary: Vocabulary = None,
    decoder: Decoder = None,
    device: Device = "auto",
    output: Annotated[str, output("a folder")] = "samples",
) -> None:
    """Generate images and texts with an exported model.

    Prints the texts, and the paths of PNG files that contain the prompt and the settings.
    """
    from nextscale.pipelines.experiments.sample import read_lines, write_samples
    from nextscale.pipelines.phases.train.trained_model import TrainedModel

    if images < 1:
        raise ConfigError(f"--images is {images}: use at least 1")
    if prompts and prompt is not None:
        raise ConfigError("both a prompt and --prompts are given: remove one")
    if prompt is None and not prompts:
        if not image:
            raise ConfigError("the prompt is missing: add a text, --prompts FILE or --image FILE")
        mode = mode or "text"
    settings = _generation(context.params | {"mode": mode})
    lines = read_lines(prompts) if prompts else [prompt or ""]
    texts = [line for line in lines for _ in range(images)]
    trained = TrainedModel(model, tokenizer or "", vocabulary or "", decoder or "", device)
    print_lines(write_samples(trained, texts, settings, output, [*map(Path, image or ())]))


def evaluate(
    context: Context,
    model: Model,
    recipe: Annotated[str | None, argument("of a dataset with `hold_out`")] = None,
    overrides: Overrides = None,
    prompts: Annotated[str | None, option("default: the held-out captions", metavar="PATH")] = None,
    name: Annotated[str | None, option("of the results (default: the model's folder)")] = None,
    benchmark: Annotated[
        Benchmark | None, option("only write its images, for its --prompts")
    ] = None,
    output: Annotated[str | None, output("folder for the images of --benchmark")] = None,
    level: Level = None,
    aspect: Aspect = None,
    temperature: Temperature = None,
    top_k: TopK = None,
    top_p: TopP = None,
    guidance: Guidance = None,
    seed: Seed = None,
    batch_size: BatchSize = None,
    tokenizer: Tokenizer = None,
    vocabulary: Vocabulary = None,
    decoder: Decoder = None,
    device: Device = "auto",
    yes: Yes = False,
) -> None:
    """Measure an exported model on held-out samples."""
    from nextscale.pipelines.experiments.evaluate import benchmarks
    from nextscale.pipelines.experiments.evaluate.evaluate import evaluate, load_model, result_lines
    from nextscale.pipelines.experiments.sample import make_folder, read_lines

    settings = _generation(context.params)
    parts = tokenizer or "", vocabulary or "", decoder or "", device
    if benchmark:
        if not (prompts and output):
            advice = f"add --output FOLDER, and --prompts with {benchmarks.PROMPT_FILES[benchmark]}"
            raise ConfigError(f"--benchmark is {benchmark}: {advice}")
        trained = load_model(model, load(recipe, overrides) if recipe else None, *parts)
        texts = benchmarks.read_benchmark(benchmark, prompts)
        make_folder(output)
        write = benchmarks.write_benchmark
        run_confirmed(partial(write, benchmark, texts, trained, settings, Path(output)), yes)
        print(f"The images are in {output}")
        return
    dataset = load(recipe or only_recipe(f"{context.command_path} {model}"), overrides)
    trained, lines = load_model(model, dataset, *parts), read_lines(prompts) if prompts else ()
    measure = partial(evaluate, trained, dataset, name or Path(model).resolve().name)
    print_lines(result_lines(run_confirmed(partial(measure, settings, lines), yes)))


def serve_rewards(
    file: Annotated[str, argument("a YAML file with `kind: rewards`, or the built-in `rewards`")],
    host: Annotated[str, option("by default, only this machine can connect")] = "127.0.0.1",
    port: Annotated[int, option("to listen on")] = 8100,
) -> None:
    """Rate images over HTTP, for trainings with `kind: reinforce`."""
    from nextscale.pipelines.experiments.reinforce.reward_server import serve_rewards

    serve_rewards(file, host, port)


COMMANDS = (export, sample, evaluate, serve_rewards)
