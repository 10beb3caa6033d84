# Images for generation (paper, 5.2), with captions by a VLM. All mixtures of the paper use them, each
# at its level, and the later stages select the best with a `where`.
# For your own paths and rules, copy this file to the current folder: the mixtures then use the copy.

dataset: photos
workspace: workspace/nextflow

sources:
  - {name: photos, kind: webdataset, path: workspace/photos}     # or folder, parquet

encoder: {model: google/siglip2-base-patch16-224}
probe: {crop_bars: true}

scores:
  - name: heuristics
    operators: [perceptual_hash, clarity, borders, colour]
  - name: models
    gate: least(width, height) >= 256
    operators: [aesthetics, topics, image_embedding]     # `find-subjects` needs the embeddings
  - name: ocr                  # the tokenizer is trained more often on images with text
    gate: aesthetic > 4.3
    operators: [{use: text_in_image, recognize: false}]

duplicates: {}

decide:
  rules:                       # applied in order; the first that fails is the reason
    - {name: small, keep: "least(width, height) >= 256"}
    - {name: blurred, keep: "clarity > 0.3"}
    - {name: copy, keep: "NOT (exact_duplicate OR perceptual_duplicate)"}
    - {name: aesthetic, keep: "aesthetic > 4.3"}
  balance: {share: 0.9}        # the largest topics lose a tenth of all images

hold_out: 0.0001               # equal in all datasets, so that they choose the same images

captions:
  operator:
    engine: openai
    base_url: http://localhost:8000/v1
    model: Qwen/Qwen3-VL-8B-Instruct
    prompt: describe_detailed.txt
    max_tokens: 300
  rules: [{name: bad_caption, keep: "len(checks) = 0"}]

documents:
  level: 1024                  # the tokenizer is trained on these
  inversion: 0.1               # this share becomes captioning documents (6.7)

tokenizer: {use: latent}           # codes of a published autoencoder (0.3 GB, downloaded once)
tokenize:
  operator: {level: 1024}
