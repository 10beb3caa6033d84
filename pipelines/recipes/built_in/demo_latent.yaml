# Six photographs of the demo, with the default tokenizer. It takes seconds for each on a CPU.
#   make demo        then: nextscale report demo_latent

dataset: demo-latent
workspace: workspace/demo-latent
sources: [{name: photographs, kind: folder, path: workspace/demo-photos-latent}]

scores: [{name: heuristics, operators: [clarity]}]
captions: {operator: {engine: given}}
documents: {level: 256}
tokenizer: {use: latent}
tokenize: {}
pack: {packing: {tokens_per_pack: 2816}}
