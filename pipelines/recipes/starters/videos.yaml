# Videos -> clips -> scores -> decisions -> frames -> interleaved documents -> tokens -> packs.
#   nextscale curate RECIPE     then: nextscale report RECIPE, and adjust the rules

media: video
dataset: DATASET
workspace: workspace/DATASET       # or s3://bucket/folder

sources:
  - name: mine                     # part of every sample's id: do not change it later
    kind: KIND                     # folder, webdataset, or a table of files and spans: csv, parquet
    path: PATH

clips:
  shots: {}                        # cut videos where the scene changes; null keeps them whole
  probe: {crop_bars: true}         # remove black bars from all frames

encoder:                           # a hub id or a folder
  model: google/siglip2-base-patch16-224  # 1.5 GB, downloaded once

scores:
  - name: heuristics
    operators: [clarity, motion]   # image operators run on frames of each clip
    pool: {unit_rows: 32, batch_rows: 8}
  - name: models
    gate: duration_s BETWEEN 2 AND 20 AND motion > 4
    operators: [topics]
    pool: {unit_rows: 16, batch_rows: 8}
  # - name: safety                 # for the rule `unsafe`; seconds per image without a GPU
  #   gate: duration_s BETWEEN 2 AND 20 AND motion > 4
  #   operators:
  #     - use: image_classifier    # the highest score of all candidate frames
  #       model: Freepik/nsfw_image_detector
  #       columns: {nsfw: [medium, high]}

decide:
  rules:                           # applied in order
    - {name: short, keep: "duration_s >= 2"}
    - {name: long, keep: "duration_s <= 20"}
    - {name: still, keep: "motion > 4"}        # pixels per second at a short side of 256
    # - {name: unsafe, keep: "nsfw < 0.5"}     # needs the score group `safety`
  # balance: {keep_rates: {human: 0.5}}

frames: {every_s: 2}               # candidates; their motion decides which are kept
transitions:
  # With `none`, the only text of a clip is its given caption, if it has one. `given` leaves out
  # clips without one. With `transformers` or `openai`, a model describes what happens.
  operator: {engine: none}
  rules: [{name: bad_text, keep: "len(checks) = 0"}]           # no loops, refusals or markup
documents: {level: 256}
tokenizer: {use: latent}           # codes of a published autoencoder (0.3 GB, downloaded once)
tokenize: {operator: {level: 256}}
pack: {packing: {tokens_per_pack: 20480}, split_at_images: true}
