# The first half of the synthetic edits (paper, 5.3.1): a VLM writes an instruction for each image.
# The source `synthetic` of the recipe `edits` reads the export, and generates the outputs.
#   nextscale curate edit_instructions sources.inputs.path=...
#   nextscale export edit_instructions --format parquet --scores style
# The paper gives no method, so this one is ours.

dataset: edit_instructions
workspace: workspace/nextflow

sources:                       # Use curated images, such as a Parquet export of the recipe `photos`.
  # With this key, an image keeps its instruction and its output when the export changes.
  - {name: inputs, kind: parquet, path: workspace/edit-inputs/data, key_column: sample_id}

scores:
  - name: ocr
    operators: [text_in_image]

decide:
  rules: [{name: small, keep: "least(width, height) >= 512"}]

captions:
  operator:
    engine: openai
    base_url: http://localhost:8000/v1
    model: Qwen/Qwen3-VL-8B-Instruct
    temperature: 1.0           # At 0, similar images would get the same instruction.
    min_match: null            # An instruction does not describe its image.
    styles:                    # These are the tasks that public datasets lack (Figure 15).
      - {name: text, prompt: instruct_text.txt, when: text_fraction > 0.01 AND ocr_score > 0.9}
      - {name: view, prompt: instruct_view.txt, weight: 2}
      - {name: style, prompt: instruct_style.txt, weight: 2}
      - {name: tone, prompt: instruct_tone.txt, weight: 2}
      - {name: background, prompt: instruct_background.txt}
      - {name: motion, prompt: instruct_motion.txt}
  rules:                       # After a bad answer, an image would fall back to its given caption.
    - {name: bad_instruction, keep: "len(checks) = 0 AND engine != 'given'"}

documents: {level: 256}        # The export has the images at their full size.
