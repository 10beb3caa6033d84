# Subject-driven generation (5.3.2): images that `nextscale edits find-subjects` has found together become
# documents with one to four images of a subject, an instruction, and a new image of the subject.
#   nextscale edits find-subjects photos --by "metadata->>'page_url'" --output workspace/found-subjects
#   (or the images of each document: nextscale edits find-subjects clips --output …)
#   nextscale pack subjects

media: pair
dataset: subjects
workspace: workspace/nextflow

sources:
  - name: found
    kind: pairs
    path: workspace/found-subjects
    columns: {images: [inputs, output], instruction: ""}     # `judge` writes the instructions.

encoder: {model: google/siglip2-base-patch16-224}   # Compares the instructions with their images.

scores:
  - name: judge
    operators:
      - use: judge
        # This prompt writes the columns `same_subject` and `subject_instruction`.
        prompt: judge_same_subject.txt
        images: [input_bytes, image]                         # Shows all inputs and the output.
        base_url: http://localhost:8000/v1
        model: Qwen/Qwen3-VL-8B-Instruct
    pool: {unit_rows: 128}

decide:
  rules:
    - {name: small, keep: "least(width, height, input_width, input_height) >= 512"}
    - {name: other_subject, keep: "same_subject >= 0.5"}     # A local judge gives a probability.

hold_out: 0.0001

documents: {level: 512, task: subject, instruction: subject_instruction}

tokenizer: {use: latent}           # Uses a published autoencoder (0.3 GB, downloaded once).
tokenize: {}

pack:
  packing: {tokens_per_pack: 20480}
