# Edited images with an instruction -> scores -> decisions -> documents -> tokens -> packs.
#   nextscale curate RECIPE     then: nextscale report RECIPE, and adjust the rules

media: pair
dataset: DATASET
workspace: workspace/DATASET       # or s3://bucket/folder

sources:
  - name: mine                     # part of every sample's id: do not change it later
    kind: pairs
    format: KIND                   # of a published dataset, or `columns` of others
    path: PATH

# blocklist: {domains: domains.txt, md5: md5.txt}     # also urls, sha256 and pdq

scores:
  - name: heuristics               # no models
    operators: [perceptual_hash, clarity, pair_changes, edit_types]
    pool: {unit_rows: 128, batch_rows: 16}
  # - name: safety                 # for the rule `unsafe`; seconds per image without a GPU
  #   operators:
  #     - use: image_classifier    # the highest score of the inputs and the output
  #       model: Freepik/nsfw_image_detector
  #       columns: {nsfw: [medium, high]}

decide:
  rules:                           # applied in order
    # - {name: unsafe, keep: "nsfw < 0.5"}     # needs the score group `safety`
    - {name: small, keep: "least(width, height, input_width, input_height) >= 256"}
    - {name: other_ratio, keep: "aspect_change < 1.02"}
    - {name: moved, keep: "shift < 1.5 AND abs(zoom - 1) < 0.005"}     # the whole image
    - {name: unchanged, keep: "changed_fraction >= 0.002"}
    - {name: unlike, keep: "changed_fraction <= 0.5 OR edit_category IN ('Style', 'Global', 'View')"}
  # balance: {by: edit_category, target: {Local: 0.5, Global: 0.2, Style: 0.1}, max_repeats: 2}

documents: {level: 256, task: edit}          # subject: images of a subject in another scene
tokenizer: {use: latent}           # codes of a published autoencoder (0.3 GB, downloaded once)
tokenize: {operator: {level: 256}}
pack: {packing: {tokens_per_pack: 20480}}
