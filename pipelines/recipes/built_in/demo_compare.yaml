# Does a rule over SigLIP 2's `caption_similarity` help if half of the captions are wrong?
#   make demo-compare

kind: comparison
recipe: demo_captions
variants:
  baseline: {}
  matching: {decide.rules: [{name: caption, top: 0.5, by: caption_similarity}]}
  random_half: {decide.rules: [{name: coin, keep: "sample_id < '8'"}]}     # Ids are hashes.
tokens: 200_000
seeds: 5
sampling: {guidance: 1}            # Guidance would hide much of what wrong captions do.
measure: colour_and_position       # The fraction of images with the prompt's colour and position.
