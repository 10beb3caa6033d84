# Conversations with images -> scores -> decisions -> documents -> tokens -> packs.
#   nextscale curate RECIPE     then: nextscale report RECIPE, and adjust the rules

media: conversation
dataset: DATASET
workspace: workspace/DATASET       # or s3://bucket/folder

sources:
  - name: mine                     # part of every sample's id: do not change it later
    kind: KIND                     # jsonl (also JSON arrays) or parquet
    path: PATH
    # image_folder: images         # if the paths of the images start in another folder

# blocklist: {domains: domains.txt, md5: md5.txt}     # also urls, sha256 and pdq

scores:
  - name: turns
    operators: [web_text, web_images]          # measure the texts, and each image
    pool: {unit_rows: 64, batch_rows: 16}
  # - name: safety                 # for the rule `unsafe`; seconds per image without a GPU
  #   operators:
  #     - use: image_classifier    # the highest score of all images
  #       model: Freepik/nsfw_image_detector
  #       columns: {nsfw: [medium, high]}

duplicates: {}                     # equal texts about equal images

decide:
  rules:                           # applied in order
    # - {name: unsafe, keep: "nsfw < 0.5"}     # needs the score group `safety`
    - {name: images, keep: "num_images_kept = num_images"}     # the texts need all of them
    - {name: copy, keep: "NOT exact_duplicate"}

documents: {level: 256}            # smaller images are rejected
tokenizer: {use: latent}           # codes of a published autoencoder (0.3 GB, downloaded once)
tokenize: {operator: {level: 256}}
pack: {packing: {tokens_per_pack: 20480}}
