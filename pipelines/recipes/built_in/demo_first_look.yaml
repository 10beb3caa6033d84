# The demo's rules that need no model. `make demo` runs them before it installs PyTorch.

dataset: demo
workspace: workspace/demo-first-look
sources: [{name: photographs, kind: folder, path: workspace/demo-photos}]

scores: [{name: heuristics, operators: [perceptual_hash, detail, clarity]}]
duplicates: {}
decide:
  rules:
    - {name: small, keep: "least(width, height) >= 256"}
    - {name: blurred, keep: "clarity > 0.5"}
    - {name: duplicate, keep: "NOT (exact_duplicate OR perceptual_duplicate)"}
