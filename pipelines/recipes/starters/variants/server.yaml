# With `--server`, `nextscale init` uses these operators instead.

captions:
  operator:
    engine: openai
    base_url: http://localhost:8000/v1
    model: Qwen/Qwen3-VL-8B-Instruct
    prompt: describe.txt
    keep_given: true               # Only missing captions are written. `false` replaces all.

transitions:
  operator:
    engine: openai                 # Writes the missing captions, and the texts between frames.
    base_url: http://localhost:8000/v1
    model: Qwen/Qwen3-VL-8B-Instruct
    caption_prompt: describe_clip.txt
