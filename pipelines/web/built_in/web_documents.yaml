# Web documents: pages of texts and images in their order, as in OmniCorpus and OBELICS, from lists in
# JSONL to interleaved documents and their packs.
#   nextscale run web_documents workspace=... sources.pages.path=...
# Each line is {"texts": [...], "images": [...]}: at each position, either a text or the name of an
# image (a file relative to `path`) and null in the other list. All other keys are metadata.
# If the names are URLs, as in the published datasets, add: downloads: {}
# No rule here rejects unsafe images. `nextscale init web` writes one, see docs/guides/safety.md.

media: web
dataset: pages
workspace: workspace/nextflow

sources:
  - name: pages              # The name is part of every sample's id.
    kind: jsonl              # Parquet with two list columns also works.
    path: workspace/web-pages

scores:
  - name: pages
    operators:
      - web_text
      - use: web_images      # Selects a page's images, and records why it rejects the others.
        min_side: 150        # Like OBELICS, require 150 pixels and an aspect ratio up to 2:1.
        max_ratio: 2.0
        min_clarity: 0.3
        aesthetics: {}       # A model scores the images that pass the thresholds above.
        min_aesthetic: 4.0
        max_images: 30       # Further images of a page are ignored.
    pool: {unit_rows: 64, batch_rows: 16}

duplicates:                  # Finds pages with identical texts and images, or with similar texts.
  near_text: {threshold: 0.8}
  prefer: [num_images_kept]

decide:
  rules:                     # A sample is rejected by the first rule that it fails.
    - {name: images, keep: "num_images_kept BETWEEN 1 AND 30"}
    # A page must keep half of its images, because its text refers to them.
    - {name: lost_images, keep: "num_images_kept >= 0.5 * num_images"}
    - {name: words, keep: "num_words BETWEEN 20 AND 20000"}
    # Galleries have few words.
    - {name: words_per_image, keep: "num_words >= 10 * num_images_kept"}
    - {name: english, keep: "language = 'en' AND language_score > 0.3"}
    # The repetition thresholds are from Gopher.
    - {name: repetition, keep: "repeated_line_fraction < 0.3 AND top_2gram_fraction < 0.2"}
    - {name: duplicate, keep: "NOT (exact_duplicate OR near_text_duplicate)"}

hold_out: 0.0001

documents:
  level: 256                 # Images that are too small for this resolution are left out of packs.
  pool: {unit_rows: 64, batch_rows: 16}

tokenizer: {use: latent}           # Uses a published autoencoder (0.3 GB, downloaded once).
tokenize: {}

pack:
  packing: {tokens_per_pack: 20480}
  split_at_images: true      # A page longer than a pack is cut between its images.
