# The demo's filmed clips, which become interleaved documents of demo_mixture.yaml.
#   make demo        then: nextscale report demo_clips

media: video
dataset: demo-clips
workspace: workspace/demo

sources:
  - name: clips
    kind: folder             # Captions are in sidecar files: a.mp4 and a.json.
    path: workspace/demo-videos

clips: {shots: {}}           # Divides each video at its cuts.
scores: [{name: heuristics, operators: [clarity, motion]}]

decide:
  rules:                     # A sample is rejected by the first rule that it fails.
    - {name: too_short, keep: "duration_s >= 2"}
    - {name: too_long, keep: "duration_s <= 20"}    # The paper has this and the next value (5.4).
    - {name: still, keep: "motion > 4"}             # Motion is in pixels/s at a short side of 256.

frames:
  every_s: 1                 # A frame is considered each second, and kept depending on its motion.
  dis_first: false           # RAFT computes all optical flow, as it does on a GPU.
  flow: {short_side: 128}
transitions:
  operator:                  # The model captions the clips that have no caption of their own.
    engine: transformers
    model: HuggingFaceTB/SmolVLM-256M-Instruct
    caption_prompt: What does this image show? Answer in one short sentence.
    caption_frames: 1
    max_tokens: 40
    caption_encoder: {model: google/siglip2-base-patch16-224}
    between_frames: false    # Only a large model can describe what happens between two frames.
  rules: [{name: bad_text, keep: "len(checks) = 0"}]

documents: {level: 128}      # Small frames are four times as fast to encode.
tokenizer: {use: latent}
tokenize: {operator: {rate: 0.6}}
pack: {packing: {tokens_per_pack: 8192}}
