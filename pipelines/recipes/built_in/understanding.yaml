# Images for captioning (paper, 5.1): also documents, charts and scene text, whose captions a VLM
# rewrites. Their looks do not matter, so no rule uses the aesthetic score.
# To change paths and rules, copy this file to the current folder. The mixtures then use your copy.

dataset: understanding
workspace: workspace/nextflow

sources:
  # Folders and Parquet also work.
  - {name: captioned, kind: webdataset, path: workspace/captioned-images}

encoder: {model: google/siglip2-base-patch16-224}   # Compares the new captions with their images.

scores:
  - name: heuristics
    operators: [perceptual_hash, clarity]

duplicates: {}

decide:
  rules:                       # A sample is rejected by the first rule that it fails.
    - {name: small, keep: "least(width, height) >= 256"}
    - {name: blurred, keep: "clarity > 0.3"}
    - {name: copy, keep: "NOT (exact_duplicate OR perceptual_duplicate)"}

hold_out: 0.0001

captions:
  operator:
    engine: openai
    base_url: http://localhost:8000/v1
    model: Qwen/Qwen3-VL-8B-Instruct
    prompt: refine.txt         # Corrects and completes the given caption.
  rules: [{name: bad_caption, keep: "len(checks) = 0"}]

documents: {level: 256, task: i2t}

tokenizer: {use: latent}           # Uses a published autoencoder (0.3 GB, downloaded once).
tokenize: {}
pack: {}
