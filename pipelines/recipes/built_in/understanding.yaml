# Images for captioning (paper, 5.1): also documents, charts, scene text and named things. A VLM
# rewrites their captions. Their looks do not matter, so no rule uses the aesthetic score.
# To change paths and rules, copy this file to the current folder. The mixtures then use your copy.

dataset: understanding
workspace: workspace/nextflow

sources:
  # Folders and Parquet also work.
  - {name: captioned, kind: webdataset, path: workspace/captioned-images}

encoder: {model: google/siglip2-base-patch16-224}   # Compares the new captions with their images.

scores:
  - name: heuristics
    operators: [perceptual_hash, compression, clarity]
  - name: models               # These scores choose the prompt for each image.
    gate: rules
    operators: [text_in_image, similarity, image_embedding]

duplicates: {}

decide:
  rules:                       # A sample is rejected by the first rule that it fails.
    - {name: small, keep: "least(width, height) >= 256"}
    - {name: ruined_jpeg, keep: "file_quality > 15"}
    - {name: blurred, keep: "clarity > 0.3"}
    - {name: duplicate, keep: "NOT (exact_duplicate OR perceptual_duplicate)"}

hold_out: 0.0001

captions:
  operator:
    engine: openai
    base_url: http://localhost:8000/v1
    model: Qwen/Qwen3-VL-8B-Instruct
    max_value_characters: 12000      # The text of a whole page fits into its prompt.
    styles:                    # An image gets the first style whose condition it meets.
      - name: text_rich        # Transcribes scene text, tables and charts, with the help of OCR.
        when: text_fraction > 0.05 AND length(ocr_text) >= 20
        prompt: text_rich.txt
        max_tokens: 1500
        max_characters: 8000
      - name: world_knowledge  # The alt text fits the image, and has a capital inside a sentence.
        when: caption_similarity > 0.105 AND regexp_matches(caption, '[\pL,] \p{Lu}\p{Ll}')
        prompt: world_knowledge.txt
      - {name: refined, when: "caption <> ''", prompt: refine.txt}
      - {name: described, prompt: describe.txt}
  rules: [{name: bad_caption, keep: "len(checks) = 0"}]

documents: {level: 256, task: i2t}

tokenizer: {use: latent}           # Uses a published autoencoder (0.3 GB, downloaded once).
tokenize: {}
pack: {}
