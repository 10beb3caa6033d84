media: conversation
dataset: conversations
workspace: workspace/conversations # All tables go here. s3://bucket/folder also works.
sources:
  - name: mine                     # The name is part of every sample's id. Do not change it later.
    kind: jsonl                    # Choose jsonl (which also reads JSON arrays) or parquet.
    path: my/conversations
# blocklist: {domains: domains.txt, md5: md5.txt}     # It also takes urls, sha256 and pdq.

scores:
  - name: turns
    operators: [web_text, loops, web_images]   # They measure the texts and each image.
    pool: {unit_rows: 64, batch_rows: 16}
  # - name: safety                 # The rule `unsafe` needs it. A CPU takes seconds per image.
  #   operators:
  #     - use: image_classifier    # Reports the highest score among all images.
  #       model: Freepik/nsfw_image_detector
  #       columns: {nsfw: [medium, high]}
duplicates: {}                     # Finds conversations with identical texts and images.

decide:
  rules:                           # A sample is rejected by the first rule that it fails.
    # - {name: unsafe, keep: "nsfw < 0.5"}     # This rule needs the score group `safety`.
    - {name: images, keep: "num_images_kept = num_images"}     # The texts need all their images.
    - {name: repetition, keep: "loop_fraction < 0.4"}
    - {name: duplicate, keep: "NOT exact_duplicate"}

documents: {level: 256}            # Conversations with smaller images are exported, but not packed.
tokenizer: {use: latent}           # Uses a published autoencoder (0.3 GB, downloaded once).
tokenize: {}
pack: {packing: {tokens_per_pack: 20480}}
