# The paper's pipeline for videos (NextFlow, section 5.4): filters, topic resampling, frame selection
# by RAFT, texts between the frames, codes with self-correction, and FLOPs-balanced packs.
# `nextscale init videos --paper` copies it.
#   nextscale curate RECIPE     then: nextscale report RECIPE, and adjust the rules
# The paper's mixtures use it as the built-in recipe `clips`, or else your copy ./clips.yaml.

media: video
dataset: clips
workspace: workspace/nextflow      # All tables go here. s3://bucket/folder also works.

sources:
  - name: koala                    # The table of Koala-36M points into long videos.
    kind: csv
    path: workspace/koala          # This folder has the tables and the videos that they refer to.
    video_column: videoID
    start_column: timestamp        # One column may contain both times, as [start, end].
    end_column: timestamp

clips:                             # Our operators only score the clips that lack these values.
  given: {aesthetic: aesthetic_score, clarity: clarity_score}
  probe: {crop_bars: true}         # Removes black bars and blurred sides from all frames.

encoder:                           # The model is a Hugging Face Hub id or a folder.
  model: google/siglip2-base-patch16-224  # Its 1.5 GB are downloaded once.

scores:
  - name: heuristics               # These operators share 4 decoded frames of each clip.
    operators: [clip_hash, tones, clarity, screen, logo, subtitles, moving_area, motion]
    pool: {unit_rows: 32, batch_rows: 8}
  - name: models
    gate: rules                    # Skips the clips that the rules up to `logo` reject.
    all_images: false              # All operators share the encoder's pass over the 4 frames.
    operators:
      - aesthetics
      - image_type
      - overlays                   # Detects the watermarks of stock agencies.
      - use: topics
        prompts:
          person: [a person, people, a man, a woman, a face]
          television news broadcast: [a television news broadcast, a news anchor in a studio]
          animal: [an animal, a pet, a bird]
          landscape: [a landscape, the sea, mountains, a forest]
          city: [a city, a street, buildings, traffic]
          indoor: [a room, a kitchen, a living room, a bathroom, a bedroom, an office, a shop]
          object: [an object, a tool, an electronic device, a toy, a sign]
          sport: [a sports match, an athlete]
          food: [food, cooking]
          vehicle: [a car, a train, an aircraft, a boat]
          animation: [a cartoon, a video game, computer graphics]
  # - name: safety                 # The rule `unsafe` needs it. A CPU takes seconds per image.
  #   gate: moving_fraction > 0.003 OR motion > 2
  #   operators:
  #     - use: image_classifier    # Reports the highest score among all candidate frames.
  #       model: Freepik/nsfw_image_detector
  #       columns: {nsfw: [medium, high]}

duplicates:                        # Of each group, the best clip that passes the rules stays.
  gate: rules                      # Rejected clips are only decoded for `hold_out`.
  exact: false                     # `perceptual` also finds the clips of equal files.
  perceptual: {radius: 8}
  prefer: [width * height, "if(caption <> '', 1, 0)", file_bytes]

decide:
  rules:                           # A sample is rejected by the first rule that it fails.
    # These are the paper's thresholds for the scores of Koala-36M. They need no decoding.
    - {name: slow, keep: "coalesce((metadata ->> 'motion_score')::FLOAT > 4, true)"}
    - {name: unclear, keep: "coalesce((metadata ->> 'clarity_score')::FLOAT > 0.7, true)"}
    - {name: ugly, keep: "coalesce((metadata ->> 'aesthetic_score')::FLOAT > 4.3, true)"}
    - {name: too_long, keep: "duration_s <= 20"}
    - {name: small, keep: "least(width, height) >= 512"}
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
    - name: clarity                # Our scores have other scales than those of Koala-36M, so
      top: 0.5                     # these two rules keep the same fractions as the paper.
      by: clarity
      unless: (metadata ->> 'clarity_score')::FLOAT IS NOT NULL
    - name: aesthetic
      top: 0.6
      by: aesthetic
      unless: (metadata ->> 'aesthetic_score')::FLOAT IS NOT NULL
  balance:                         # Topic resampling halves these topics.
    keep_rates: {person: 0.5, television news broadcast: 0.5}

frames:                            # Motion decides which candidate frames stay.
  every_s: 2                       # Seconds between candidates. 0.5 misses fewer events.
  flow: {short_side: 128}          # A larger size finds smaller objects, and takes longer.
  rule: {min_cut_colours: 0.4}     # The clips are single shots, so a cut needs clear evidence.
  # The paper also keeps frames across cuts. It separates camera and object motion by the variance
  # of the flow's direction, which takes zooms for objects. To do the same, use:
  # across_cuts: true
  # rule: {rule: paper}
transitions:
  operator:
    engine: openai                 # Writes the missing captions, and the texts between frames.
    base_url: http://localhost:8000/v1
    model: Qwen/Qwen3-VL-8B-Instruct
    caption_prompt: describe_clip.txt
  pool: {unit_rows: 16}
  rules: [{name: bad_text, keep: "len(checks) = 0"}]           # Rejects clips with a bad caption.
documents: {level: 512}
tokenizer: {use: latent}           # Uses a published autoencoder (0.3 GB, downloaded once).
tokenize: {operator: {rate: 0.6}}  # Self-correction adds noise to this fraction of the codes.
hold_out: 0.0001                   # This fraction becomes validation packs.
pack: {packing: {tokens_per_pack: 20480}, split_at_images: true}

train:                             # `nextscale train RECIPE` trains a tiny model on the packs.
  steps: 20
  epochs: 20                       # The run ends at `steps` or `epochs`, whichever comes first.
  learning_rate: 2e-3
  scale_alpha: 0.9                 # Gives coarse scales a higher loss weight (equation 2).
  restrict_text_vocabulary: true   # The model only has the text tokens that occur in the packs.
  model: {hidden_size: 64, intermediate_size: 128, num_layers: 2, num_heads: 2, num_kv_heads: 2}
