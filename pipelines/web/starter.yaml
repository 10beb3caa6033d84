media: web
dataset: web
workspace: workspace/web           # All tables go here. s3://bucket/folder also works.
sources:
  - name: mine                     # The name is part of every sample's id. Do not change it later.
    kind: jsonl                    # Choose jsonl or parquet.
    path: my/pages                 # Rows need `texts` and `images`, two lists of equal length.
# blocklist: {domains: domains.txt, md5: md5.txt}     # It also takes urls, sha256 and pdq.

scores:
  - name: pages
    operators:
      - web_text
      - loops
      - {use: web_images, min_side: 150, max_ratio: 2.0, min_clarity: 0.3}   # Selects the images.
    pool: {unit_rows: 64, batch_rows: 16}
  # - name: safety                 # The rule `unsafe` needs it. A CPU takes seconds per image.
  #   operators:
  #     - use: image_classifier    # Reports the highest score among the kept images.
  #       model: Freepik/nsfw_image_detector
  #       columns: {nsfw: [medium, high]}
duplicates:                        # Finds pages with identical texts and images, or similar texts.
  near_text: {threshold: 0.8}
  prefer: [num_images_kept, num_chars]

decide:
  rules:                           # A sample is rejected by the first rule that it fails.
    # - {name: unsafe, keep: "nsfw < 0.5"}     # This rule needs the score group `safety`.
    - {name: images, keep: "num_images_kept BETWEEN 1 AND 30"}
    - {name: words, keep: "num_words BETWEEN 20 AND 20000"}
    - {name: repetition, keep: "loop_fraction < 0.4"}
    - {name: english, keep: "language = 'en' AND language_score > 0.3"}
    - {name: duplicate, keep: "NOT exact_duplicate AND near_text_duplicate IS NOT true"}

documents: {level: 256}
tokenizer: {use: latent}           # Uses a published autoencoder (0.3 GB, downloaded once).
tokenize: {}
pack: {packing: {tokens_per_pack: 20480}, split_at_images: true}
