# The editing data of the paper (5.3.1): UniWorld-V1, RealEdit and ShareGPT-4o-Image, as they are
# published on Hugging Face, and synthetic edits, from their files to packs.
#   nextscale pack edits sources.uniworld.path=... sources.realedit.path=... (and so on)
# The mixtures of the paper use it from resolution 512 on. For other datasets, replace `format`: see
# docs/guides/edits.md.

media: pair
dataset: edits
workspace: workspace/nextflow

sources:
  - {name: uniworld, kind: pairs, format: uniworld, path: workspace/UniWorld-V1}
  - {name: realedit, kind: pairs, format: realedit, path: workspace/RealEdit}    # It lists URLs.
  - {name: sharegpt4o, kind: pairs, format: sharegpt4o, path: workspace/ShareGPT-4o-Image}
  - name: synthetic            # The recipe `edit_instructions` writes this table.
    kind: pairs
    path: workspace/nextflow/exports/edit_instructions-parquet/data
    columns: {images: [image], instruction: caption, edit_type: style, generated: true}

downloads: {}                  # Downloads the images of RealEdit.
generate:                      # A server with OpenAI's /images/edits creates the synthetic outputs.
  operator: {base_url: http://localhost:8001/v1, model: Qwen/Qwen-Image-Edit-2511}

encoder: {model: google/siglip2-base-patch16-224}

scores:
  - name: heuristics           # This group needs no models.
    operators: [perceptual_hash, compression, clarity, pair_changes, edit_types]
    pool: {unit_rows: 128, batch_rows: 16}
  - name: models               # Compares the outputs with the inputs, and finds watermarks.
    gate: rules
    all_images: false
    operators: [edit_similarity, image_type, overlays]
    pool: {unit_rows: 128, batch_rows: 16}
  - name: judge                # A VLM rates each pair that passes the other rules.
    gate: rules
    operators:
      - use: judge
        prompt: judge_edit.txt
        images: [input_image, image]
        base_url: http://localhost:8000/v1
        model: Qwen/Qwen3-VL-8B-Instruct
    pool: {unit_rows: 128}

decide:
  rules:                       # A sample is rejected by the first rule that it fails.
    - {name: small, keep: "least(width, height, input_width, input_height) >= 512"}
    - {name: ruined_jpeg, keep: "file_quality > 15"}
    - {name: blurred, keep: "clarity > 0.3"}         # Also rejects empty outputs.
    # Documents undo the shifts and stretches of editing models. An edit of the whole image needs no
    # alignment: it has such a category, or it changes all colours and keeps the outlines.
    - name: not_aligned
      keep: >-
        is_aligned OR coalesce(edit_category, '') IN ('View', 'Style', 'Global')
        OR (colour_cast >= 25 OR changed_fraction >= 0.8) AND edge_similarity >= 0.15
    - {name: distorted, keep: "stretch < 1.15 OR alignment_error IS NULL"}
    - {name: unchanged, keep: "changed_fraction >= 0.002 OR colour_cast >= 10"}
    - name: unrelated          # Without an alignment, the outlines or the content must remain.
      keep: is_aligned OR edge_similarity >= 0.15 OR input_similarity > 0.68
    - {name: tiled_watermark, keep: "tiled_watermark < 0.45"}
    - {name: watermark, keep: "watermark < 0.75 OR image_type != 'photo'"}
    - {name: bad_edit, keep: "least(edit_followed, edit_preserved) >= 4"}
    # `nextscale workspace audit` finds subsets with more than 5% bad pairs, and prints a rule that
    # drops them.
  balance:                     # Public datasets mostly add, remove and replace objects.
    by: edit_category
    target: {Local: 0.5, Global: 0.2, Style: 0.1, Text: 0.1, View: 0.1}
    max_repeats: 2

hold_out: 0.0001               # Holds out this fraction of the input images, with all their edits.

documents: {level: 1024, task: edit}

tokenizer: {use: latent}           # Uses a published autoencoder (0.3 GB, downloaded once).
tokenize:
  pool: {batch_rows: 16}

pack:
  packing: {tokens_per_pack: 20480}
