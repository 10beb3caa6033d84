media: video
dataset: videos
workspace: workspace/videos        # All tables go here. s3://bucket/folder also works.
sources:
  - name: mine                     # The name is part of every sample's id. Do not change it later.
    kind: folder                   # Choose folder, webdataset, parquet, jsonl, csv or list.
    path: my/videos

clips:
  shots: {min_clip_s: 2, max_clip_s: 10}       # Cuts at scene changes. `null` keeps videos whole.
  probe: {crop_bars: true}         # Removes black bars and blurred sides from all frames.
encoder: {model: google/siglip2-base-patch16-224}  # A folder, or a download of 1.5 GB.
scores:
  - name: heuristics               # These operators share 4 decoded frames of each clip.
    operators: [clip_hash, tones, clarity, screen, logo, subtitles, moving_area, motion]
    pool: {unit_rows: 32, batch_rows: 8}
  - name: models                   # Detects the watermarks of stock agencies.
    gate: rules                    # Skips the clips that the rules up to `logo` reject.
    num_frames: 1                  # A watermark is in all frames, so the middle one suffices.
    operators: [image_type, overlays]
    pool: {unit_rows: 32, batch_rows: 8}
  # - name: safety                 # The rule `unsafe` needs it. A CPU takes seconds per image.
  #   gate: moving_fraction > 0.003 OR motion > 2
  #   operators:
  #     - use: image_classifier    # Reports the highest score among all candidate frames.
  #       model: Freepik/nsfw_image_detector
  #       columns: {nsfw: [medium, high]}
duplicates:                        # Of each group, the best clip that passes the rules stays.
  exact: false                     # `perceptual` also finds the clips of equal files.
  perceptual: {radius: 8}
  prefer: [width * height, "if(caption <> '', 1, 0)", file_bytes]

decide:
  rules:                           # A sample is rejected by the first rule that it fails.
    - {name: small, keep: "least(width, height) >= 256"}
    - {name: ruined_tones, keep: "tonal_range >= 72 AND blown_fraction < 0.3"}
    - name: still                  # Motion is the mean speed in pixels/s at a short side of 256.
      keep: moving_fraction > 0.003 OR motion > 2
    - {name: blurred, keep: "clarity > 0.3"}
    - {name: screen, keep: "screen < 0.38"}            # Rejects screen recordings.
    - {name: score_box, keep: "score_box < 0.8"}       # Rejects the scores of sports broadcasts.
    - {name: subtitles, keep: "subtitles < 0.8"}       # Also rejects titles and time stamps.
    - {name: logo, keep: "logo < 0.17"}
    - {name: tiled_watermark, keep: "tiled_watermark < 0.45"}  # The thresholds suit SigLIP 2.
    - {name: watermark, keep: "watermark < 0.75 OR image_type != 'photo'"}
    - {name: duplicate, keep: "NOT perceptual_duplicate"}
    # - {name: unsafe, keep: "nsfw < 0.5"}     # This rule needs the score group `safety`.

frames:                            # Motion decides which candidate frames stay.
  every_s: 0.5                     # Seconds between candidates.
  flow: {short_side: 128}          # A larger size finds smaller objects, and takes longer.
  rule: {min_cut_colours: 0.4}     # The clips are single shots, so a cut needs clear evidence.
transitions:                       # The clip's caption, and the texts between its frames.
  operator:
    engine: none                   # With `transformers` or `openai`, a model writes captions.
    caption_prompt: caption_clip.txt
    between_frames: false          # `true` adds texts between the frames. Small models invent them.
  pool: {unit_rows: 16}
  rules: [{name: bad_text, keep: "len(checks) = 0"}]           # Rejects clips with a bad caption.
documents: {level: 256}
tokenizer: {use: latent}           # Uses a published autoencoder (0.3 GB, downloaded once).
tokenize: {}
pack: {packing: {tokens_per_pack: 20480}, split_at_images: true}
