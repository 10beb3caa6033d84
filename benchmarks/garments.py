"""What the model of `make demo-model` learns from real images with the tokenizer `latent`.

    python -m benchmarks.garments draw FOLDER [key=value ...]
    python -m benchmarks.garments faults FOLDER [key=value ...]

The model trains on 1,000 product photographs of Fashion-MNIST (Debian: dataset-fashion-mnist) at
level 64. FOLDER gets the images and the workspace.

`draw` samples 200 images with the default settings, and writes `samples.png`, whose first two rows
are real.

`faults` replaces 5% of the images by noise, and gives another 5% a wrong caption. It reports how
well the stored losses find them. Give it a folder of its own.
"""

import argparse
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from PIL import Image
from sklearn.decomposition import PCA
from sklearn.metrics import pairwise_distances, roc_auc_score
from sklearn.pipeline import make_pipeline
from sklearn.svm import SVC

import nextscale
from benchmarks.ablations.fashion import CAPTIONS, FILES, LEVEL, Bytes, enlarge, read_split
from nextscale.examples.demo.model import export_model
from nextscale.infra.image.pixels import Pixels
from nextscale.pipelines.recipes.recipe import Recipe

NUM_CLASSES = len(CAPTIONS)
SIDE = 28  # The photographs have this height and width in pixels.
NUM_JUDGED = 10_000  # The classifier is fitted to the last photographs.
FAULT_FRACTION = 0.05  # Each kind of fault affects this fraction of the photographs.
WHITE = 0.95 * 255  # Brighter pixels count as white.

# The loss falls during training, so each loss is divided by the mean loss of nearby steps.
RATIOS = """
SELECT key, step, without_text, loss / avg(loss) OVER nearby AS ratio
FROM training_documents JOIN results USING (dataset, doc_id)
WHERE loss_weight > 0
WINDOW nearby AS (
  PARTITION BY training_run, without_text
  ORDER BY step RANGE BETWEEN step // 20 PRECEDING AND step // 20 FOLLOWING)
"""
RANKINGS = {
    "relative loss": "avg(ratio)",
    "with minus without caption": (
        "avg(ratio) FILTER (NOT without_text) - avg(ratio) FILTER (without_text)"
    ),
}


def read_garments(data: Path) -> tuple[Bytes, Bytes]:
    """Return the grey photographs [N, 784] and their classes [N]."""
    photographs, labels = read_split(data, "train")
    return photographs.reshape(-1, SIDE * SIDE), labels


def shrink(image: Pixels) -> Bytes:
    """Convert a sample [64, 64, 3] to the format of the photographs [784]."""
    grey = Image.fromarray(image).convert("L")
    return np.asarray(grey.resize((SIDE, SIDE), Image.Resampling.LANCZOS)).ravel()


def train(folder: Path, pixels: Bytes, labels: Bytes, overrides: list[str]) -> Recipe:
    """Write the missing images, and train on them unless the run is finished."""
    (folder / "images").mkdir(parents=True, exist_ok=True)
    for number in range(len(pixels)):
        path = folder / f"images/{number}.png"
        if not path.exists():
            path.with_suffix(".txt").write_text(CAPTIONS[labels[number]])
            Image.fromarray(enlarge(pixels[number].reshape(SIDE, SIDE))).save(path)

    changes = [
        f"workspace={folder}/workspace",
        f"sources.shapes.path={folder}/images",
        "tokenizer=latent",
        f"documents.level={LEVEL}",
        f"tokenize.operator.level={LEVEL}",
        "documents.inversion=0",
        "hold_out=0",
        "train.prompts=[]",
        "train.steps=1500",
        "train.epochs=1000",
    ]
    recipe = nextscale.load_recipe("demo_model", [*changes, *overrides])
    nextscale.run(recipe, num_cpus=1)
    return recipe


def measure_spread(pixels: Bytes, labels: NDArray[np.integer]) -> float:
    """Return the mean Euclidean distance between images [N, 784] of the same class."""
    classes = [pixels[labels == label] / 255 for label in range(NUM_CLASSES)]
    return float(np.mean([pairwise_distances(images).mean() for images in classes]))


def measure_samples(options: argparse.Namespace) -> None:
    """Compare the model's samples with photographs that it has not seen."""
    pixels, labels = read_garments(options.data)
    num_trained = options.images
    recipe = train(options.folder, pixels[:num_trained], labels[:num_trained], options.overrides)
    model = nextscale.TrainedModel(export_model(recipe))
    wanted = np.tile(np.arange(NUM_CLASSES), options.samples_per_class)
    samples = model.draw([CAPTIONS[label] for label in wanted])
    drawn = np.stack([shrink(sample) for sample in samples])

    real = np.empty_like(drawn)
    for label in range(NUM_CLASSES):
        unseen = pixels[num_trained:][labels[num_trained:] == label]
        real[wanted == label] = unseen[: options.samples_per_class]

    shown = [enlarge(image.reshape(SIDE, SIDE)) for image in real[: 2 * NUM_CLASSES]]
    shown += samples[: 6 * NUM_CLASSES]
    rows = [np.hstack(shown[i : i + NUM_CLASSES]) for i in range(0, len(shown), NUM_CLASSES)]
    Image.fromarray(np.vstack(rows)).save(options.folder / "samples.png")

    judge = make_pipeline(PCA(60, random_state=0), SVC(C=10))
    judge.fit(pixels[-NUM_JUDGED:] / 255, labels[-NUM_JUDGED:])
    accuracy = judge.score(drawn / 255, wanted)
    variety = measure_spread(drawn, wanted) / measure_spread(real, wanted)
    print(f"right class   {accuracy:.1%} (real: {judge.score(real / 255, wanted):.1%})")
    print(f"variety       {variety:.3f} (real: 1)")
    print(f"white pixels  {np.mean(drawn > WHITE):.1%} (real: {np.mean(real > WHITE):.1%})")


def measure_faults(options: argparse.Namespace) -> None:
    """Print how well each ranking separates each kind of fault from the intact photographs."""
    num_trained = options.images
    num_faults = round(FAULT_FRACTION * num_trained)
    pixels, labels = (array[:num_trained].copy() for array in read_garments(options.data))
    rng = np.random.default_rng(0)
    noisy, mislabelled, intact = np.split(
        rng.permutation(num_trained), [num_faults, 2 * num_faults]
    )
    pixels[noisy] = rng.integers(256, size=(num_faults, SIDE * SIDE))
    shifts = rng.integers(1, NUM_CLASSES, num_faults)
    labels[mislabelled] = (labels[mislabelled] + shifts) % NUM_CLASSES
    recipe = train(options.folder, pixels, labels, options.overrides)

    for ranking, expression in RANKINGS.items():
        # A document that has never lost its caption has no difference, which counts as 0.
        query = f"SELECT key, coalesce({expression}, 0) FROM ({RATIOS}) GROUP BY key"
        with nextscale.connect(recipe) as con:
            score_by_key = dict(con.sql(query).fetchall())
        scores = np.array([score_by_key[f"{number}.png"] for number in range(num_trained)])
        highest = np.argsort(-scores)[:num_faults]
        for fault, faulty in ("noise", noisy), ("wrong caption", mislabelled):
            compared = np.concatenate([faulty, intact])
            auc = roc_auc_score(np.isin(compared, faulty), scores[compared])
            num_found = np.isin(highest, faulty).sum()
            print(f"{ranking}, {fault}: AUC {auc:.3f}, {num_found} of the highest {num_faults}")


if __name__ == "__main__":
    TASKS = {"draw": measure_samples, "faults": measure_faults}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("task", choices=TASKS)
    parser.add_argument("folder", type=lambda path: Path(path).resolve())
    parser.add_argument("overrides", nargs="*")
    parser.add_argument("--data", type=Path, default=FILES, help="The files of Fashion-MNIST.")
    parser.add_argument("--images", type=int, default=1000, help="Number of training images.")
    parser.add_argument("--samples-per-class", type=int, default=20)
    arguments = parser.parse_args()
    TASKS[arguments.task](arguments)
