# For images from the web, `nextscale init` uses these sections instead.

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
      - web_junk                   # Detects adverts, icons, logos, placeholders and screenshots.
      - similarity                 # Scores how well the caption matches the image.
      - image_embedding            # Enables finding crops, search and learned scores.
  # - name: safety                 # The rule `unsafe` needs it. A CPU takes seconds per image.
  #   gate: rules
  #   operators:
  #     - use: image_classifier    # Detects sexual content. Add `low` for suggestive images.
  #       model: Freepik/nsfw_image_detector
  #       columns: {nsfw: [medium, high]}

decide:
  rules:                           # Rules apply in order. A new threshold reuses the scores.
    - name: small                  # Also checks the size before img2dataset enlarged the image.
      keep: >-
        sqrt(least(width * height, (metadata ->> 'original_width')::BIGINT
        * (metadata ->> 'original_height')::BIGINT)) >= 256
    - {name: banner, keep: "aspect BETWEEN 0.25 AND 4"}
    - name: stock_agency           # The watermarks of their previews are often too faint to detect.
      keep: >-
        NOT regexp_matches(coalesce(metadata ->> 'url', ''),
        '^https?://([^/]+\.)?(alamy|bigstockphoto|canstockphoto|colourbox|depositphotos|dreamstime'
        || '|ftcdn|gettyimages|pngtree|previews\.123rf|shutterstock|vectorstock)\.')
    - {name: ruined_jpeg, keep: "file_quality > 15"}
    - {name: ruined_tones, keep: "tonal_range >= 72 AND blown_fraction < 0.3"}
    - {name: blurred, keep: "clarity > 0.3"}
    # - {name: unsafe, keep: "nsfw < 0.5"}     # This rule needs the score group `safety`.
    - {name: placeholder, keep: "placeholder < 0.5"}   # The thresholds suit SigLIP 2.
    - {name: icon_sheet, keep: "icon_sheet < 0.4"}
    - {name: lone_logo, keep: "lone_logo < 0.45"}
    - {name: screenshot, keep: "screenshot < 0.2"}     # Includes slides, charts and pages of text.
    - {name: advert, keep: "advert < 0.2"}
    - {name: veiled, keep: "tonal_range >= 110 OR image_type != 'photo'"}   # Dense haze.
    - {name: tiled_watermark, keep: "tiled_watermark < 0.38"}
    - {name: watermark, keep: "watermark < 0.75 OR image_type != 'photo'"}
    - {name: collage, keep: "collage < 0.45"}
    - name: signature              # On a cover or a label, only addresses and credits count.
      keep: >-
        signature < 0.7
        OR image_type = 'text' AND NOT regexp_matches(signature_text, '(?i)www|http|@|©|\.com')
    - name: padded                 # Rejects photographs whose padding could not be cropped.
      keep: >-
        border_fraction < 0.02 OR image_type != 'photo' OR coalesce(aspect
        * (metadata ->> 'original_width')::INT / (metadata ->> 'original_height')::INT, 1)
        BETWEEN 0.9 AND 1.1
    - {name: reused, keep: "perceptual_group_captions < 20"}   # Rejects a site's default image.
    - {name: duplicate, keep: "NOT (exact_duplicate OR perceptual_duplicate)"}
    - {name: crop, keep: "NOT cropped_duplicate"}      # Rejects cropped and mirrored duplicates.
    - {name: aesthetic, keep: "aesthetic > 3.9 OR image_type != 'photo'"}

captions:
  keep_given_if: caption_similarity > 0.105
    # A model rewrites the alt texts that fail this condition. With the engine `given`, their images
    # are rejected as `useless_caption`.
  rules:                           # These apply if a model writes captions.
    - {name: bad_caption, keep: "len(checks) = 0"}     # Rejects loops, refusals and markup.
    - {name: wrong_caption, keep: "text_similarity > 0.105"}
