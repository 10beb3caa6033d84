"""Select the good images of a folder, and write them as packs.

python examples/folder_to_packs.py my/photos workspace/photos
"""

import sys

import nextscale

folder, workspace = sys.argv[1:]

# Or write the recipe as YAML, and call nextscale.open("photos.yaml").
recipe = nextscale.ImageRecipe(
    dataset="photos",
    workspace=workspace,
    sources=(nextscale.Source(name="mine", kind="folder", path=folder),),
    duplicates=nextscale.Duplicates(),
    decide=nextscale.Decide(
        rules=(
            nextscale.Rule(name="duplicate", keep="NOT (exact_duplicate OR perceptual_duplicate)"),
            nextscale.Rule(name="aesthetic", top=0.75, by="aesthetic"),
        )
    ),
    tokenize=nextscale.Tokenize(),
    pack=nextscale.Pack(packing=nextscale.Packing(tokens_per_pack=2048)),
)
dataset = nextscale.open(recipe)
print(dataset.pack())
print(dataset.sql("SELECT topic, count(*) FROM results GROUP BY ALL"))
