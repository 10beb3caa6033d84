# The paper's pipeline for images (NextFlow, section 5.2): filters, topic resampling, recaptioning,
# codes with self-correction, and FLOPs-balanced packs. `nextscale init images --paper` copies it.
#   nextscale curate RECIPE     then: nextscale report RECIPE, and adjust the rules
#   nextscale pack RECIPE       when you are satisfied with the selection
# The paper's mixtures use it as the built-in recipe `photos`, or else your copy ./photos.yaml.

dataset: photos
workspace: workspace/nextflow      # All tables go here. s3://bucket/folder also works.

sources:
  - name: photos                   # The name is part of every sample's id. Do not change it later.
    kind: webdataset               # Choose folder, webdataset, parquet, jsonl, csv or list.
    path: workspace/photos

# blocklist: {domains: domains.txt, md5: md5.txt}     # It also takes urls, sha256 and pdq.
# overrides: overrides.csv         # Its lines `cat.jpg,keep` or `dog.jpg,drop` outrank all rules.

encoder:                           # The model is a Hugging Face Hub id or a folder.
  model: google/siglip2-base-patch16-224  # Its 1.5 GB are downloaded once.

probe:
  crop_bars: true                  # Remove the bars of letterboxed and padded images.
  full_size: true                  # `detail` needs all pixels, and would decode them again.

scores:                            # Each group has its own table. Adding one recomputes no other.
  - name: heuristics               # This group needs no models, and scores every image.
    operators: [perceptual_hash, detail, compression, tones, clarity, borders, colour]
  - name: models                   # Its workers use all GPUs, or else all cores.
    gate: rules                    # Skips the images that the rules up to `blurred` reject.
    operators:                     # Add your own: {use: my_module:MyOperator}.
      - signature                  # Reads text at the top and bottom edges.
      - aesthetics                 # This and the following operators share one encoder pass.
      - topics
      - image_type                 # Is photo, product, painting, illustration, pixel_art or text.
      - overlays                   # Detects watermarks, collages and camera shake.
      - image_embedding            # Enables finding crops, search and learned scores.
  # - name: safety                 # The rule `unsafe` needs it. A CPU takes seconds per image.
  #   gate: rules
  #   operators:
  #     - use: image_classifier    # Detects sexual content. Add `low` for suggestive images.
  #       model: Freepik/nsfw_image_detector
  #       columns: {nsfw: [medium, high]}

# Among duplicates, the most detailed image that passes the other rules stays.
duplicates: {cropped: {}}          # Also finds exact and perceptual duplicates.

decide:
  rules:                           # Rules apply in order. A new threshold reuses the scores.
    - name: small                  # Also checks the size before img2dataset enlarged the image.
      keep: >-
        least(width, height, (metadata ->> 'original_width')::INT,
        (metadata ->> 'original_height')::INT) >= 256
    - {name: ruined_jpeg, keep: "file_quality > 15"}
    - {name: ruined_tones, keep: "tonal_range >= 72 AND blown_fraction < 0.3"}
    - {name: blurred, keep: "clarity > 0.3"}
    # - {name: unsafe, keep: "nsfw < 0.5"}     # This rule needs the score group `safety`.
    - {name: shaken, keep: "camera_shake - clarity < 0.18 OR image_type != 'photo'"}
    - {name: veiled, keep: "tonal_range >= 110 OR image_type != 'photo'"}   # Dense haze.
    - {name: tiled_watermark, keep: "tiled_watermark < 0.45"}  # The thresholds suit SigLIP 2.
    - {name: watermark, keep: "watermark < 0.75 OR image_type != 'photo'"}
    - {name: collage, keep: "collage < 0.3 OR image_type != 'photo'"}
    - {name: signature, keep: "signature < 0.7 OR image_type != 'photo'"}  # Includes date stamps.
    - {name: frame, keep: "border_fraction < 0.02 OR image_type != 'photo'"}
    - {name: duplicate, keep: "NOT (exact_duplicate OR perceptual_duplicate)"}
    - {name: crop, keep: "NOT cropped_duplicate"}      # Rejects cropped and mirrored duplicates.
    # - {name: similar, keep: "NOT semantic_duplicate"}  # SemDeDup. Add `semantic: {}` above.
    # - {name: reused, keep: "perceptual_group_captions < 20"}  # Rejects "image removed".
    - {name: aesthetic, keep: "aesthetic > 3.9 OR image_type != 'photo'"}
  # Topic resampling caps the large topics. It drops nothing from an even source, and up to three
  # quarters of a skewed one. `{share: 0.9}` would drop a tenth, and `null` nothing.
  balance: {}

captions:
  operator:                        # The server rewrites all captions.
    engine: openai
    base_url: http://localhost:8000/v1
    model: Qwen/Qwen3-VL-8B-Instruct
    prompt: describe_detailed.txt
    max_tokens: 300
  # An answer fails a check if it loops, refuses, or does not fit its image by the `encoder`. The
  # image then keeps its given caption, and is rejected if that fails too.
  rules: [{name: bad_caption, keep: "len(checks) = 0"}]

# Images are stored and tokenized at this resolution: 64, 128, 256, 512 or 1024.
# `inversion` is the fraction from which the model learns to caption instead (section 6.7).
documents: {level: 1024, inversion: 0.1}
tokenizer: {use: latent}           # Uses a published autoencoder (0.3 GB, downloaded once).
tokenize: {operator: {rate: 0.6}}  # Self-correction adds noise to this fraction of the codes.
hold_out: 0.0001                   # This fraction becomes validation packs.
pack: {packing: {tokens_per_pack: 20480}}

train:                             # `nextscale train RECIPE` trains a tiny model on the packs.
  steps: 20
  epochs: 20                       # The run ends at `steps` or `epochs`, whichever comes first.
  learning_rate: 2e-3
  scale_alpha: 0.9                 # Gives coarse scales a higher loss weight (equation 2).
  restrict_text_vocabulary: true   # The model only has the text tokens that occur in the packs.
  model: {hidden_size: 64, intermediate_size: 128, num_layers: 2, num_heads: 2, num_kv_heads: 2}
