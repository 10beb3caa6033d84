# Images and their texts -> scores -> decisions -> documents -> tokens -> packs.
#   nextscale curate RECIPE     then: nextscale report RECIPE, and adjust the rules
#   nextscale pack RECIPE       when you are satisfied with the selection

dataset: DATASET
workspace: workspace/DATASET       # or s3://bucket/folder

sources:
  - name: mine                     # part of every sample's id: do not change it later
    kind: KIND                     # folder, webdataset, parquet or csv
    path: PATH

# blocklist: {domains: domains.txt, md5: md5.txt}     # also urls, sha256 and pdq

encoder:                           # a hub id or a folder
  model: google/siglip2-base-patch16-224  # 1.5 GB, downloaded once

probe: {crop_bars: true}           # remove the bars of letterboxed and padded images

scores:                            # one table per group; adding a group recomputes no other
  - name: heuristics               # no models: runs on every image
    operators: [perceptual_hash, clarity, borders, colour]
  - name: models
    gate: least(width, height) >= 256          # SQL over earlier groups
    operators:                     # add your own: {use: my_module:MyOperator}
      - aesthetics
      - signature                  # reads text at the top and the bottom edge
      - topics                     # this and the following share one pass of the encoder
      - overlays                   # watermarks and collages
      - similarity                 # of the image and its caption
      - image_embedding            # for semantic duplicates, search and learned scores
    pool: {unit_rows: 64}          # uses all GPUs, or else all cores
  # - name: safety                 # for the rule `unsafe`; seconds per image without a GPU
  #   gate: least(width, height) >= 256
  #   operators:
  #     - use: image_classifier    # sexual content; add the class `low` for suggestive images
  #       model: Freepik/nsfw_image_detector
  #       columns: {nsfw: [medium, high]}

duplicates: {semantic: {}}         # and exact and perceptual; the best that passes the rules stays

decide:
  rules:                           # applied in order; a new threshold needs seconds, not a GPU
    - name: small                  # also before img2dataset has enlarged the image
      keep: >-
        least(width, height, (metadata ->> 'original_width')::INT,
        (metadata ->> 'original_height')::INT) >= 256
    # - {name: unsafe, keep: "nsfw < 0.5"}     # needs the score group `safety`
    - {name: blurred, keep: "clarity > 0.3"}
    - {name: watermark, keep: "watermark < 0.75"}      # for SigLIP 2, as the next
    - {name: collage, keep: "collage < 0.3"}
    - {name: signature, keep: "signature < 0.7"}       # also addresses and date stamps
    - {name: frame, keep: "border_fraction < 0.02"}
    - {name: copy, keep: "NOT (exact_duplicate OR perceptual_duplicate)"}
    - {name: similar, keep: "NOT semantic_duplicate"}  # cropped or mirrored, or a very similar shot
    # - {name: placeholder, keep: "perceptual_group_captions < 20"}     # such as "image removed"
    - {name: aesthetic, keep: "aesthetic > 3.9"}
    - name: wrong_caption          # the encoder does not know trigger words such as "ohwx"
      keep: caption IS NULL OR length(caption) < 20 OR caption_similarity > $caption_threshold
  # balance: {cap: 10000}          # at most this many images per topic

captions:
  operator:
    engine: given                  # of the source; `transformers` or `openai`: a model writes them
    keep_given: true               # a model only writes missing captions; false: it replaces all
  rules: [{name: bad_caption, keep: "len(checks) = 0"}]        # no loops, file names or markup

documents: {level: 256}            # 256, 512 or 1024: images are stored at this size
tokenizer: {use: latent}           # codes of a published autoencoder (0.3 GB, downloaded once)
tokenize: {operator: {level: 256}}
pack: {packing: {tokens_per_pack: 20480}}
