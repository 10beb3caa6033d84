"""Select the good images of a folder, and write them as packs.

python docs/examples/folder_to_packs.py my/photos workspace/photos
"""

import logging
import sys

import nextscale

folder, workspace = sys.argv[1:]
logging.basicConfig(format="%(message)s")
logging.getLogger("nextscale").setLevel(logging.INFO)  # show the progress

# Or write the recipe as YAML, and call nextscale.load_recipe("photos.yaml").
recipe = nextscale.ImageRecipe(
    dataset="photos",
    workspace=workspace,
    sources=(nextscale.Source(name="mine", kind="folder", path=folder),),
    duplicates=nextscale.Duplicates(),
    decide=nextscale.Decide(
        rules=(
            nextscale.Rule(name="copy", keep="NOT (exact_duplicate OR perceptual_duplicate)"),
            nextscale.Rule(name="aesthetic", top=0.75, by="aesthetic"),
        )
    ),
    tokenize=nextscale.Tokenize(),
    pack=nextscale.Pack(packing=nextscale.Packing(tokens_per_pack=2048)),
)
result = nextscale.run(recipe, until="pack")
print(result)
print(nextscale.connect(recipe).sql("SELECT topic, count(*) FROM scores GROUP BY ALL").df())
