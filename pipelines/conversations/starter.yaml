# Conversations with images -> scores -> decisions -> documents -> tokens -> packs.
#   nextscale curate RECIPE     then: nextscale report RECIPE, and adjust the rules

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

# To train a tiny model on the packs, uncomment this section and run: nextscale train RECIPE
# train:
#   steps: 800
#   epochs: 100                    # The run ends at `steps` or `epochs`, whichever comes first.
#   optimizer: muon                # For a large model, use `adamw` and a lower learning rate.
#   learning_rate: 8e-3
#   warmup_steps: 30
#   decay: cosine
#   scale_alpha: 0                 # All image codes have the same weight in the loss.
#   zero_stage: 0
#   restrict_text_vocabulary: true # The model only has the text tokens that occur in the packs.
#   model: {hidden_size: 64, intermediate_size: 128, num_layers: 2, num_heads: 2, num_kv_heads: 2,
#           qk_norm: true, image_inputs: accumulated, head: codebook, init_std: 0.06}
