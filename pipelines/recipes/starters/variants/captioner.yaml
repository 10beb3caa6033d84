# If a small local model writes the missing captions, `nextscale init` uses these sections instead.

captions:
  operator:                        # Takes seconds per image on a CPU. Larger models write better.
    engine: transformers
    model: HuggingFaceTB/SmolVLM-256M-Instruct
    prompt: caption.txt
    max_tokens: 80
    keep_given: true               # Only missing captions are written. `false` replaces all.
  keep_given_if: >-                # The model also describes images whose captions all fail this.
    length(caption) < 20 OR caption_generality > 0.72 OR caption_similarity > $caption_threshold
  similarity: {}                   # Scores how well each caption matches its image.
  rules:
    - {name: bad_caption, keep: "len(checks) = 0"}     # Rejects loops, refusals and markup.
    - name: wrong_caption          # General captions and trigger words such as "ohwx" pass.
      keep: >-
        (engine = 'given' AND (length(text) < 20 OR text_generality > 0.72))
        OR text_similarity > $caption_threshold
  pool: {unit_rows: 16}

transitions:
  operator:
    engine: transformers           # Takes seconds per clip on a CPU. Larger models write better.
    model: HuggingFaceTB/SmolVLM2-500M-Video-Instruct  # Its 2 GB are downloaded once.
    caption_encoder: {model: google/siglip2-base-patch16-224}  # Drops captions that do not fit.
    min_match: 0.06                # This is strict, as a small model often invents things.
    caption_prompt: caption_clip.txt
    caption_frames: 1
    max_tokens: 120
    between_frames: false          # `true` adds texts between the frames. Small models invent them.
