dataset: images
workspace: workspace/images        # All tables go here. s3://bucket/folder also works.
sources:
  - name: mine                     # The name is part of every sample's id. Do not change it later.
    kind: folder                   # Choose folder, webdataset, parquet, jsonl, csv or list.
    path: my/photos
# blocklist: {domains: domains.txt, md5: md5.txt}     # It also takes urls, sha256 and pdq.

encoder: {model: google/siglip2-base-patch16-224}  # A folder, or a download of 1.5 GB.
probe: {crop_bars: true, full_size: true}      # Removes black bars, and gives `detail` all pixels.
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
      - similarity                 # Scores how well the caption matches the image.
      - image_embedding            # Enables finding crops, search and learned scores.
  # - name: safety                 # The rule `unsafe` needs it. A CPU takes seconds per image.
  #   gate: rules
  #   operators:
  #     - use: image_classifier    # Detects sexual content. Add `low` for suggestive images.
  #       model: Freepik/nsfw_image_detector
  #       columns: {nsfw: [medium, high]}
duplicates: {cropped: {}}          # Of each group, the most detailed image that passes stays.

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
    - {name: aesthetic, keep: "aesthetic > 3.9 OR image_type != 'photo'"}
    - name: wrong_caption          # General captions and trigger words such as "ohwx" pass.
      keep: >-
        caption IS NULL OR length(caption) < 20 OR caption_generality > 0.72
        OR caption_similarity > $caption_threshold

captions:
  operator:
    engine: given                  # With `transformers` or `openai`, a model writes captions.
    keep_given: true               # A model only writes missing captions. `false` replaces all.
  rules: [{name: bad_caption, keep: "len(checks) = 0"}]  # Rejects loops, file names and markup.
documents: {level: 256}            # The images' resolution: 64, 128, 256, 512 or 1024.
tokenizer: {use: latent}           # Uses a published autoencoder (0.3 GB, downloaded once).
tokenize: {}
pack: {packing: {tokens_per_pack: 20480}}
