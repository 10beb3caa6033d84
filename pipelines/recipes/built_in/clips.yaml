# Turns clips into interleaved documents with the paper's rules (5.4). The source is a table, such
# as Koala-36M's, that points into long videos.
#   nextscale run clips workspace=... sources.koala.path=...
# Scores for aesthetics, clarity and motion are taken from the table (`given`) and computed for clips
# without them. Our scores have other scales (clarity 0..1, motion in pixels per second at a short
# side of 256): `nextscale report` shows what each rule would remove from your data.

media: video
dataset: clips
workspace: workspace/nextflow

sources:
  - name: koala              # The name is part of every sample's id.
    kind: csv                # Parquet and JSONL also work. Folders or tars of clips need no table.
    path: workspace/koala    # This folder has the tables and the videos that they refer to.
    video_column: videoID
    start_column: timestamp  # One column may contain both times, as [start, end].
    end_column: timestamp

clips:
  given: {aesthetic: aesthetic_score, clarity: clarity_score, motion: motion_score}

encoder: {model: google/siglip2-base-patch16-224}

scores:
  - name: heuristics
    operators: [clarity, motion]
  - name: models
    gate: duration_s <= 20
    operators:
      - aesthetics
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

decide:
  rules:                     # A sample is rejected by the first rule that it fails.
    - {name: too_long, keep: "duration_s <= 20"}
    - {name: aesthetic, keep: "aesthetic > 4.3"}     # Keeps the best 30% of the paper's clips.
    - {name: clarity, keep: "clarity > 0.7"}         # Keeps the clearest 50% of them.
    - {name: still, keep: "motion > 4"}
  balance:
    keep_rates: {person: 0.5, television news broadcast: 0.5}

hold_out: 0.0001             # Holds out this fraction of the videos, with all their clips.

frames:                      # A document has at most 5 frames up to level 512, and 3 above.
  every_s: 2                 # This gives 0.5 frames per second.
  min_candidates: 1          # Short clips have the same rate.
  across_cuts: true          # A change of scene qualifies a frame.

transitions:                 # A VLM describes what happens between frames. `engine: none` skips it.
  operator:
    engine: openai
    model: Qwen/Qwen2.5-VL-7B-Instruct
    base_url: http://localhost:8000/v1

documents:
  level: 512

tokenizer: {use: latent}           # Uses a published autoencoder (0.3 GB, downloaded once).
tokenize:
  operator: {level: 512}

pack:
  packing: {tokens_per_pack: 20480}
  split_at_images: true
