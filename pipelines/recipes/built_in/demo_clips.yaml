# The demo's filmed clips. `make demo` selects their frames.
#   make demo        then: nextscale pack demo_clips

media: video
dataset: demo-clips
workspace: workspace/demo-clips

sources:
  - name: clips
    kind: folder             # Captions are in sidecar files: a.mp4 and a.json.
    path: workspace/demo-photos-clips

clips: {shots: {}}           # Divides each video at its cuts.
scores: [{name: heuristics, operators: [clarity, motion]}]

decide:
  rules:                     # A sample is rejected by the first rule that it fails.
    - {name: too_short, keep: "duration_s >= 2"}
    - {name: too_long, keep: "duration_s <= 20"}    # The paper has this and the next value (5.4).
    - {name: still, keep: "motion > 4"}             # Motion is in pixels/s at a short side of 256.

frames: {}                   # A frame is considered every 2 s, and kept depending on its motion.
documents: {level: 256}
tokenizer: {use: latent}
tokenize: {}
pack: {packing: {tokens_per_pack: 8192}}
