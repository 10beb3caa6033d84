"""The commands of the lab, and the kinds of training that ``nextscale train`` finds here.

Like all commands, they import the library when they run, so that ``--help`` needs no extra.
"""

from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from typer import Context

from nextscale.infra.errors import ConfigError
from nextscale.tools.commands.options import (
    TOKENIZER_HELP,
    NumCpus,
    Overrides,
    Ray,
    RecipeFile,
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
from nextscale.tools.commands.recipe_argument import only_recipe

if TYPE_CHECKING:
    from nextscale.lab.diffusion.training import TrainDecoder
    from nextscale.lab.reinforce.recipe import ReinforceRecipe
    from nextscale.lab.sampling.trained_model import Generation
    from nextscale.lab.tokenizer_training.recipe import TrainTokenizer

Mode = Literal["image", "text", "reason", "interleaved"]
Benchmark = Literal["geneval", "dpg", "wise"]

Model = Annotated[str, argument("The model folder that `nextscale model export` has written.")]
Tokenizer = Annotated[
    str | None,
    option(
        f"The image tokenizer: {TOKENIZER_HELP} (default: the tokenizer that the model was "
        "trained with)."
    ),
]
Vocabulary = Annotated[
    str | None,
    option("Path of the text tokenizer's vocabulary (default: the vocabulary of Qwen2.5)."),
]
Decoder = Annotated[
    str | None,
    option("Folder of a trained diffusion decoder, which then converts the image codes to pixels."),
]
Device = Annotated[
    str,
    option("Device to run the model on: cpu, cuda, cuda:N, or auto for a GPU if one is available."),
]
# Options with the name of a field of `Generation` are read by `_generation_settings`.
Level = Annotated[
    int | None,
    option("Resolution level of generated images, such as 256 or 512 (default: as in training)."),
]
Aspect = Annotated[
    str | None,
    option(
        "Aspect ratio of generated images (default: the same as the last input image, or 1:1).",
        metavar="W:H",
    ),
]
Temperature = Annotated[
    str | None,
    option(
        "Sampling temperature for image codes. A list sets it for each scale, from coarse to fine "
        "(default: 1.5,1.5,0.6 for the tokenizer `latent`, otherwise 0.6)."
    ),
]
TopK = Annotated[
    int | None,
    option("Sample only from the k most likely image codes or text tokens (default: all)."),
]
TopP = Annotated[
    float | None,
    option(
        "Nucleus sampling: use only the most likely tokens, up to this total probability "
        "(default: 1)."
    ),
]
Guidance = Annotated[
    str | None,
    option(
        "Strength of classifier-free guidance, where 1 turns it off. A list such as 1,1,3 sets it "
        "for each scale, from coarse to fine "
        "(default: 1,3 for the tokenizer `latent`, otherwise 3)."
    ),
]
Seed = Annotated[
    int | None,
    option("Random seed for the first result. Later results use the following seeds (default: 0)."),
]
BatchSize = Annotated[
    int | None, option("Number of prompts that are sampled in one batch (default: 16).")
]


def _generation_settings(values: dict[str, Any]) -> "Generation":
    """Build sampling settings from the command options that are set. Raises ConfigError."""
    from nextscale.lab.sampling.trained_model import Generation

    given = {field.name: values.get(field.name) for field in fields(Generation)}
    for name in ("temperature", "guidance"):
        if given[name] is not None:
            per_scale = numbers(values[name], float, f"--{name}")
            given[name] = per_scale if len(per_scale) > 1 else per_scale[0]
    return Generation(**{name: value for name, value in given.items() if value is not None})


def compare(
    experiment: Annotated[
        str,
        argument(
            "A YAML file with `kind: comparison`, which lists the recipe variants to compare."
        ),
    ],
    overrides: Overrides = None,
    ray: Ray = None,
    num_cpus: NumCpus = None,
    dry_run: Annotated[
        bool,
        option(
            "Prepare the data and estimate the cost of the training runs, without starting them.",
            "--dry-run",
        ),
    ] = False,
    yes: Yes = False,
) -> None:
    """Compare variants of a recipe by the models that they train."""
    from nextscale.lab.compare.compare import compare

    run = partial(compare, experiment, overrides or (), ray_address=ray, num_cpus=num_cpus)
    result = run_confirmed(lambda yes: run(yes=yes, dry_run=dry_run), yes)
    if result is None:
        print_next("compare", experiment, overrides=overrides)
    else:
        print_lines(result.lines())


def sample(
    context: Context,
    model: Model,
    prompt: Annotated[
        str | None, argument('The text prompt. Pass "" for an unconditional image.')
    ] = None,
    prompts: Annotated[
        str | None, option("Read the prompts from this text file, one per line.", metavar="FILE")
    ] = None,
    image: Annotated[
        list[str] | None,
        option(
            "An input image for the model to edit or to write about. Can be repeated.",
            metavar="FILE",
        ),
    ] = None,
    mode: Annotated[
        Mode | None,
        option(
            "What to generate: an image, a text, a text and then an image (reason), or both until "
            "the model ends the document (interleaved). The default is text for an --image "
            "without a prompt, and otherwise image."
        ),
    ] = None,
    images: Annotated[int, option("Number of results to generate for each prompt.")] = 1,
    chat: Annotated[
        bool | None,
        option(
            "Whether to format the prompt as a user message in ChatML (default: as in training)."
        ),
    ] = None,
    text_temperature: Annotated[
        float | None,
        option("Sampling temperature for text, where 0 picks the most likely token (default: 0)."),
    ] = None,
    max_tokens: Annotated[
        int | None, option("Maximum number of tokens in a generated text (default: 256).")
    ] = None,
    max_images: Annotated[
        int | None,
        option("Maximum number of images in a document, for `--mode interleaved` (default: 8)."),
    ] = None,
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
    output: Annotated[str, output("The folder to write the results to.")] = "samples",
) -> None:
    """Generate images and texts with an exported model.

    Prints the texts, and the paths of PNG files that contain the prompt and the settings.
    """
    from nextscale.lab.sampling.trained_model import TrainedModel
    from nextscale.lab.sampling.write_samples import read_lines, write_samples

    if images < 1:
        raise ConfigError(f"--images is {images}: use at least 1")
    if prompts and prompt is not None:
        raise ConfigError("both a prompt and --prompts are given: remove one")
    if prompt is None and not prompts:
        if not image:
            raise ConfigError("the prompt is missing: add a text, --prompts FILE or --image FILE")
        mode = mode or "text"

    settings = _generation_settings(context.params | {"mode": mode})
    lines = read_lines(prompts) if prompts else [prompt or ""]
    texts = [line for line in lines for _ in range(images)]
    trained = TrainedModel(model, tokenizer or "", vocabulary or "", decoder or "", device)
    input_images = [Path(path) for path in image or ()]
    print_lines(write_samples(trained, texts, settings, output, input_images))


def evaluate(
    context: Context,
    model: Model,
    recipe: Annotated[
        str | None,
        argument(
            "The recipe of the dataset to evaluate on. It must hold out samples with `hold_out`."
        ),
    ] = None,
    overrides: Overrides = None,
    prompts: Annotated[
        str | None,
        option(
            "A file with one prompt per line (default: the captions of the held-out samples). With "
            "--benchmark, pass the prompts that the benchmark has published.",
            metavar="PATH",
        ),
    ] = None,
    name: Annotated[
        str | None,
        option(
            "Name under which the results are stored (default: the name of the model's folder)."
        ),
    ] = None,
    benchmark: Annotated[
        Benchmark | None,
        option(
            "Only generate the images for this public benchmark, without scoring them. Needs "
            "--prompts and --output."
        ),
    ] = None,
    output: Annotated[
        str | None, output("The folder for the images that --benchmark generates.")
    ] = None,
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
    from nextscale.lab.evaluate import benchmarks
    from nextscale.lab.evaluate.evaluate import evaluate, load_model, result_lines
    from nextscale.lab.sampling.write_samples import make_folder, read_lines

    settings = _generation_settings(context.params)
    model_options = (tokenizer or "", vocabulary or "", decoder or "", device)
    if benchmark:
        if not (prompts and output):
            advice = f"add --output FOLDER, and --prompts with {benchmarks.PROMPT_FILES[benchmark]}"
            raise ConfigError(f"--benchmark is {benchmark}: {advice}")
        trained = load_model(model, load(recipe, overrides) if recipe else None, *model_options)
        texts = benchmarks.read_benchmark(benchmark, prompts)
        make_folder(output)
        write_images = partial(
            benchmarks.write_benchmark, benchmark, texts, trained, settings, Path(output)
        )
        run_confirmed(write_images, yes)
        print(f"The images are in {output}")
        return

    dataset = load(recipe or only_recipe(f"{context.command_path} {model}"), overrides)
    trained = load_model(model, dataset, *model_options)
    lines = read_lines(prompts) if prompts else ()
    results_name = name or Path(model).resolve().name
    measure = partial(evaluate, trained, dataset, results_name, settings, lines)
    results = run_confirmed(measure, yes)
    print_lines(result_lines(results))


def serve_rewards(
    file: Annotated[
        str,
        argument(
            "The rewards to serve: a YAML file with `kind: rewards`, or the built-in name "
            "`rewards`."
        ),
    ],
    host: Annotated[
        str,
        option(
            "Network address that the server listens on. By default, only this machine can connect."
        ),
    ] = "127.0.0.1",
    port: Annotated[int, option("Port that the server listens on.")] = 8100,
) -> None:
    """Serve image rewards over HTTP, for `kind: reinforce` trainings."""
    from nextscale.lab.reinforce.reward_server import serve_rewards

    serve_rewards(file, host, port)


def benchmark(
    recipe: RecipeFile,
    overrides: Overrides = None,
    *,
    output: Annotated[str, output("The folder to write, which must not exist yet.")],
    by: Annotated[
        str,
        option(
            "SQL expression that gives each pair's editing task, as TASK or CATEGORY/TASK.",
            metavar="SQL",
        ),
    ],
    rule: Annotated[
        str,
        option(
            "Name of the recipe's rule that holds pairs out of training. The benchmark uses the "
            "pairs that it rejects."
        ),
    ] = "held_out",
    samples: Annotated[int, option("Number of pairs to include for each editing task.")] = 100,
) -> None:
    """Write held-out pairs as a benchmark for image editing."""
    from nextscale.lab.edits.benchmark import create_benchmark

    print_lines(create_benchmark(load(recipe, overrides), Path(output), by, rule, samples))
    print_next("edits score", output, "RESULTS", "JUDGE")


def score(
    benchmark: Annotated[
        str,
        argument(
            "The benchmark folder: the output of `nextscale edits benchmark`, GEdit-Bench or "
            "ImgEdit-Bench."
        ),
    ],
    results: Annotated[
        str,
        argument(
            "The folder with the model's edited images, named KEY.png after the benchmark's keys."
        ),
    ],
    judge: Annotated[
        str, argument("A YAML file that configures the vision-language model that rates the edits.")
    ],
    output: Annotated[
        str | None, output("Also write the scores of each pair to this JSON Lines file.")
    ] = None,
) -> None:
    """Rate the edits of a model on a benchmark."""
    from nextscale.lab.edits.score import score_edits

    print_lines(score_edits(Path(benchmark), Path(results), judge, output))


# The command line adds these to its sections and groups of the same name.
COMMANDS = {
    "Others": (compare,),
    "model": (sample, evaluate, serve_rewards),
    "edits": (benchmark, score),
}


def train_tokenizer(recipe: "TrainTokenizer") -> list[str]:
    """Run a recipe with `kind: tokenizer_training`, and return the command to suggest."""
    from nextscale.lab.tokenizer_training.train import train_tokenizer

    train_tokenizer(recipe)
    return ["report", "RECIPE", "--compare", recipe.output]


def train_diffusion(recipe: "TrainDecoder") -> list[str]:
    """Run a recipe with `kind: diffusion_training`, and return the command to suggest."""
    from nextscale.lab.diffusion.dataset import train_diffusion

    train_diffusion(recipe)
    return ["report", recipe.tokenized_dataset, "--decoder", recipe.output]


def reinforce(recipe: "ReinforceRecipe") -> list[str]:
    """Run a recipe with `kind: reinforce`, and return the command to suggest."""
    from nextscale.lab.reinforce.reinforce import train_on_rewards

    model = train_on_rewards(recipe)
    return ["model sample", str(model), "a red bus"]
