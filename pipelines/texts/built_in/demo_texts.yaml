# The demo's texts, which are paragraphs of Python's language reference.
#   make demo        then: nextscale report demo_texts

media: text
dataset: demo-texts
workspace: workspace/demo
sources: [{name: reference, kind: jsonl, path: workspace/demo-texts}]

scores: []
tokenize: {}
