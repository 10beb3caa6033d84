# The demo's photographs, clips and texts in the same packs.
#   make demo        then: nextscale report demo_mixture

kind: mixture
name: demo-mixture
workspace: workspace/demo

components:                  # Each `share` is a fraction of the tokens.
  - {name: images, recipe: demo.yaml, share: 0.75}
  - {name: clips, recipe: demo_clips.yaml, share: 0.15}
  - {name: texts, recipe: demo_texts.yaml, share: 0.1}

packing: {tokens_per_pack: 2048}
