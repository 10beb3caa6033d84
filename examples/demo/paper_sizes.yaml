# What `make demo-paper` changes in the built-in recipes, so that they run on two cores. Each entry
# has the name of a recipe, and `key: value` as on the command line. All levels are a quarter.

photos:
  sources.photos.kind: folder
  overrides: workspace/overrides/photos.csv
  duplicates: {}                         # The images are crops of a few photographs.
  decide.rules.crop.keep: 'true'
  hold_out: 0.15
  hold_out_by: metadata->>'original'     # the crops of a photograph are on one side
  captions.operator: &vlm
    engine: transformers
    model: HuggingFaceTB/SmolVLM-256M-Instruct
    prompt: Describe this image in one short sentence.
    max_tokens: 48
  documents.level: 256
  tokenize.operator: &level {level: 256, vocabulary: &language_model HuggingFaceTB/SmolLM2-135M}
understanding:
  sources.captioned.kind: folder
  hold_out: 0.15
  hold_out_by: metadata->>'original'
  captions.operator: *vlm
  tokenize.operator: *level
conversations: &pages
  hold_out: 0.15
  hold_out_by: metadata->>'original'
  tokenize.operator: *level
web_documents: *pages
texts:
  sources: [{name: texts, kind: jsonl, path: workspace/texts}]       # without MegaMath
  hold_out: 0.02
  tokenize.operator.vocabulary: *language_model
chats: {hold_out: 0.02, tokenize.operator.vocabulary: *language_model}
clips:
  hold_out: 0.15
  # SmolVLM only repeats the built-in prompt, which asks for the change between two frames.
  transitions.operator:
    engine: transformers
    model: HuggingFaceTB/SmolVLM-256M-Instruct
    prompt: Describe the second image in one short sentence.
    max_tokens: 48
  decide.rules.small.keep: least(width, height) >= 256
  # The best 30% of seven clips are two pans, whose frames show no change. So no clip is ranked out.
  decide.rules.clarity.top: 1.0
  decide.rules.aesthetic.top: 1.0
  documents.level: 256
  tokenize.operator: *level
edits:
  generate: null                         # No editing model runs on two cores.
  sources:                               # without the three published datasets
    - name: synthetic
      kind: pairs
      path: workspace/synthetic-edits
      columns: {images: [input, output], instruction: instruction}
  hold_out: 0.15
  hold_out_by: metadata->>'original'
  scores.judge.operators:
    - use: judge
      engine: transformers
      model: HuggingFaceTB/SmolVLM-256M-Instruct
      prompt: judge_edit.txt
      images: [input_image, image]
  # SmolVLM cannot judge: it gives all edits about 3 of 5. So its thresholds are lower here.
  decide.rules.bad_edit.keep: least(edit_followed, edit_preserved) >= 2.5
  decide.rules.small.keep: &small least(width, height, input_width, input_height) >= 256
  documents.level: 256
  tokenize.operator: *level
subjects:
  hold_out: 0.15
  scores.judge.operators:
    - use: judge
      engine: transformers
      model: HuggingFaceTB/SmolVLM-256M-Instruct
      prompt: judge_same_subject.txt
      images: [input_bytes, image]
      max_tokens: 32
  decide.rules.other_subject.keep: same_subject >= 0.1
  decide.rules.small.keep: *small
  documents.level: 256
  tokenize.operator: *level

train_tokenizer_full:                    # the sizes of the bundled tokenizer, and 3% of its steps
  tokenizer: {}
  held_out_share: 0.25                   # Of about 30 images, a tenth may be none.
  read_ahead: 1
  sample_every: 0
  learning:
    branch_steps: 120
    joint_steps: 120
    decoder_steps: 60
    warmup_steps: 10
    level_512_share: 0
    fit_batches: [12, 0, 0]
    bfloat16: false
    num_threads: 1

# The components of all mixtures may be repeated, because the datasets are small.
mixture_alignment: {num_tokens: 8_000, packing.tokens_per_pack: 512}
mixture_pretrain_256: {num_tokens: 40_000, packing.tokens_per_pack: 512}
mixture_pretrain_512: {num_tokens: 30_000, packing.tokens_per_pack: 1024}
mixture_pretrain_1024: {num_tokens: 36_000, packing.tokens_per_pack: 2304}
mixture_ct:
  num_tokens: 16_000
  packing.tokens_per_pack: 2304
  components.edit.where: edit_preserved >= 2.9
mixture_sft:
  num_tokens: 16_000
  packing.tokens_per_pack: 2304
  components.edit.where: edit_preserved >= 3

train_alignment:
  initialise_from: model/language        # the first layers of SmolLM2-135M
  same_vocabulary: true
  warmup_steps: 2
train_pretrain_256: &training {warmup_steps: 2}
train_pretrain_512: *training
train_pretrain_1024: *training
train_ct: *training
train_sft: *training

reinforce:
  vocabulary: *language_model
  level: 256
  steps: 2
  micro_batches: 2
  group_size: 4
