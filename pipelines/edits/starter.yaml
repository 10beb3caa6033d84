media: pair
dataset: pairs
workspace: workspace/pairs         # All tables go here. s3://bucket/folder also works.
sources:
  - name: mine                     # The name is part of every sample's id. Do not change it later.
    kind: jsonl                    # Choose folder, webdataset, parquet, jsonl, csv or list.
    path: my/edits
    columns: {images: [input, output], instruction: instruction}
# blocklist: {domains: domains.txt, md5: md5.txt}     # It also takes urls, sha256 and pdq.

encoder: {model: google/siglip2-base-patch16-224}  # A folder, or a download of 1.5 GB.
scores:
  - name: heuristics               # This group needs no models.
    operators: [perceptual_hash, compression, clarity, pair_changes, edit_types]
    pool: {unit_rows: 128, batch_rows: 16}
  - name: models                   # Compares the change and the output with the instruction.
    gate: rules
    all_images: false              # Only the output is checked for watermarks.
    operators: [edit_similarity, similarity, image_type, overlays]
    pool: {unit_rows: 128, batch_rows: 16}
  - name: judge                    # The server's model rates each edit from 1 to 5.
    gate: rules
    operators:
      - use: judge
        prompt: judge_edit.txt
        images: [input_image, image]
        base_url: http://localhost:8000/v1
        model: Qwen/Qwen3-VL-8B-Instruct
    pool: {unit_rows: 128}
  # - name: safety                 # The rule `unsafe` needs it. A CPU takes seconds per image.
  #   operators:
  #     - use: image_classifier    # Reports the highest score among the inputs and the output.
  #       model: Freepik/nsfw_image_detector
  #       columns: {nsfw: [medium, high]}
duplicates: {prefer: [width * height, file_bytes]}     # The largest of equal edits stays.

decide:
  rules:                           # A sample is rejected by the first rule that it fails.
    # - {name: unsafe, keep: "nsfw < 0.5"}     # This rule needs the score group `safety`.
    - {name: small, keep: "least(width, height, input_width, input_height) >= 256"}
    - {name: ruined_jpeg, keep: "file_quality > 15"}
    - {name: blurred, keep: "clarity > 0.3"}           # Also rejects empty outputs.
    - {name: distorted, keep: "stretch < 1.15 OR alignment_error IS NULL"}
    - {name: unchanged, keep: "changed_fraction >= 0.002 OR colour_cast >= 10"}
    - name: not_aligned            # Input and output must line up, unless the whole image changes.
      keep: >-
        is_aligned OR coalesce(edit_category, '') IN ('View', 'Style', 'Global')
        OR (colour_cast >= 25 OR changed_fraction >= 0.8) AND edge_similarity >= 0.15
        OR edit_direction > 0.04
    - name: unrelated              # Without an alignment, the outlines or the content must remain.
      keep: is_aligned OR edge_similarity >= 0.15 OR input_similarity > 0.68
    - {name: tiled_watermark, keep: "tiled_watermark < 0.45"}  # The thresholds suit SigLIP 2.
    - {name: watermark, keep: "watermark < 0.75 OR image_type != 'photo'"}
    - name: wrong_edit             # For a pose or a position, the text only has to fit the image.
      keep: >-
        edit_direction > 0.04 OR NOT names_content AND caption_similarity > 0.06
        OR coalesce(edit_type, '') IN ('tone', 'view') OR coalesce(caption, '') = ''
    - name: bad_edit
      # The judge only sees the first input. For `task: subject`, use its prompt judge_subject.txt.
      keep: least(edit_followed, edit_preserved) >= 4 OR num_inputs > 1
    - {name: duplicate, keep: "NOT (exact_duplicate OR perceptual_duplicate)"}

documents: {level: 256, task: edit}  # For `subject`, remove `not_aligned` and `unrelated`.
tokenizer: {use: latent}           # Uses a published autoencoder (0.3 GB, downloaded once).
tokenize: {}
pack: {packing: {tokens_per_pack: 20480}}
