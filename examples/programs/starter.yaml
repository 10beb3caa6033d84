media: program
dataset: DATASET
workspace: workspace/DATASET
sources:
  - name: mine
    kind: KIND
    path: PATH
scores: [{name: hashes, operators: [minhash]}]
duplicates: {}
decide:
  rules:
    - {name: short, keep: "num_chars >= 20"}
    - {name: copy, keep: "NOT exact_duplicate"}
tokenize: {}
pack: {}
