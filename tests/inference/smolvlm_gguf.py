"""Convert SmolVLM-256M to the two GGUF files of llama.cpp.

The weights are fp32, and images have 256 pixels instead of 512. Otherwise, the generic CPU build
of llama.cpp needs more than a minute for each image.
"""

import json
from pathlib import Path

import gguf
from safetensors.torch import load_file

TEXT_LAYERS = 30
VISION_LAYERS = 12
HEAD_DIM = 64
PATCHES_PER_SIDE = 32


def convert_smolvlm(checkpoint: Path, text_file: Path, vision_file: Path) -> None:
    """Write the language model and the vision encoder of a checkpoint's folder."""
    text = _text_writer(checkpoint, text_file)
    vision = _vision_writer(vision_file)
    names = {
        text: gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, TEXT_LAYERS),
        vision: gguf.get_tensor_name_map(gguf.MODEL_ARCH.MMPROJ, VISION_LAYERS),
    }
    for name, weight in load_file(checkpoint / "model.safetensors").items():
        writer = vision if "vision" in name or "connector" in name else text
        if writer is text and ("q_proj" in name or "k_proj" in name):
            # The RoPE of llama.cpp pairs adjacent channels instead of the halves of a head.
            weight = weight.unflatten(0, (-1, 2, HEAD_DIM // 2)).transpose(1, 2).flatten(0, 2)
        if "position" in name:
            grid = weight.unflatten(0, (PATCHES_PER_SIDE, PATCHES_PER_SIDE))
            weight = grid[::2, ::2].flatten(0, 1)
        gguf_name = names[writer].get_name(name.replace("text_model.", ""), (".weight", ".bias"))
        writer.add_tensor(gguf_name, weight.float().numpy())

    for writer in (text, vision):
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_tensors_to_file()
        writer.close()


def _text_writer(checkpoint: Path, file: Path) -> gguf.GGUFWriter:
    writer = gguf.GGUFWriter(file, "llama")
    writer.add_block_count(TEXT_LAYERS)
    writer.add_context_length(8192)
    writer.add_embedding_length(576)
    writer.add_feed_forward_length(1536)
    writer.add_head_count(9)
    writer.add_head_count_kv(3)
    writer.add_rope_freq_base(1e5)
    writer.add_layer_norm_rms_eps(1e-5)

    tokenizer = json.loads((checkpoint / "tokenizer.json").read_text())
    special = {token["content"]: token["id"] for token in tokenizer["added_tokens"]}
    ids = tokenizer["model"]["vocab"] | special
    tokens = sorted(ids, key=ids.get)
    merges = tokenizer["model"]["merges"]
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokens)
    writer.add_token_types(
        [gguf.TokenType.CONTROL if token in special else gguf.TokenType.NORMAL for token in tokens]
    )
    writer.add_token_merges([pair if isinstance(pair, str) else " ".join(pair) for pair in merges])
    writer.add_add_bos_token(False)
    writer.add_bos_token_id(ids["<|im_start|>"])
    writer.add_eos_token_id(ids["<end_of_utterance>"])
    template = json.loads((checkpoint / "chat_template.json").read_text())
    writer.add_chat_template(template["chat_template"])
    return writer


def _vision_writer(file: Path) -> gguf.GGUFWriter:
    writer = gguf.GGUFWriter(file, "clip")
    writer.add_clip_has_vision_encoder(True)
    writer.add_clip_projector_type("idefics3")
    writer.add_vision_projection_dim(576)
    writer.add_vision_image_size(256)
    writer.add_vision_preproc_image_size(256)
    writer.add_vision_patch_size(16)
    writer.add_vision_block_count(VISION_LAYERS)
    writer.add_vision_embedding_length(768)
    writer.add_vision_feed_forward_length(3072)
    writer.add_vision_head_count(12)
    writer.add_vision_attention_layernorm_eps(1e-6)
    writer.add_vision_image_mean([0.5] * 3)
    writer.add_vision_image_std([0.5] * 3)
    writer.add_vision_projector_scale_factor(4)
    writer.add_vision_use_gelu(True)
    return writer
