"""Small models and local servers, which replace those that the guides' recipes name."""

import base64
import json
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

from tests.chat_server import completion
from tests.guides.inputs import NAMES, load_photo
from tests.pipelines.modality_files import draw
from tests.sample_images import encode

# The server and the local captioner give this answer, and the encoder finds that it fits.
ANSWER = "Warm daylight falls on a colourful subject before a calm background."


def answer(request: dict[str, Any]) -> tuple[int, bytes]:
    """Answer as a captioner, a judge, or a model that generates or edits images."""
    if "messages" not in request:
        image = draw(str(zlib.crc32(request["prompt"].encode()))).resize((320, 320))
        encoded = base64.b64encode(encode(image, "PNG")).decode()
        return 200, json.dumps({"data": [{"b64_json": encoded}]}).encode()
    if "response_format" not in request:
        return 200, completion(ANSWER)
    fields = request["response_format"]["json_schema"]["schema"]["properties"]
    verdict = {name: ANSWER if form["type"] == "string" else 4 for name, form in fields.items()}
    return 200, completion(json.dumps(verdict))


@contextmanager
def running(server: HTTPServer) -> Iterator[str]:
    """Serve in a thread, and yield the address."""
    with server:
        Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_address[1]}"
        server.shutdown()


def create_file_server(folder: Path) -> HTTPServer:
    handler = partial(SimpleHTTPRequestHandler, directory=folder)
    return ThreadingHTTPServer(("127.0.0.1", 0), handler)


def write_encoder(folder: Path) -> None:
    """Write a random encoder whose image features lean towards those of `ANSWER`."""
    import open_clip
    import torch
    from safetensors.torch import save_file

    from tests.operators.models.tiny_siglip import save_siglip

    model, _, to_input = open_clip.create_model_and_transforms(save_siglip(folder, seed=0))
    pixels = torch.stack([to_input(load_photo(name)) for name in NAMES])
    with torch.no_grad():
        # The first feature becomes 1 for every image, so that the first row of `proj` is a bias.
        model.visual.ln_post.weight[0] = 0
        model.visual.ln_post.bias[0] = 1
        features = model.eval().encode_image(pixels)
        # Without their mean, the features of different photographs are no longer similar.
        mean = features.mean(dim=0)
        spread = (features - mean).norm(dim=1).mean()
        ids = open_clip.tokenize([ANSWER], model.context_length)
        model.visual.proj[0] += spread * model.encode_text(ids, normalize=True)[0] - mean
    save_file(model.state_dict(), folder / "changed")
    (folder / "changed").replace(folder / "open_clip_model.safetensors")


def write_captioner(folder: Path) -> None:
    """Write a vision-language model that has one token for `ANSWER`, and then stops."""
    import torch
    import transformers

    from tests.operators.conftest import save_tiny_qwen

    save_tiny_qwen(folder)
    processor = transformers.AutoProcessor.from_pretrained(folder)
    processor.tokenizer.add_tokens([ANSWER])
    answer_id = processor.tokenizer.convert_tokens_to_ids(ANSWER)
    config = transformers.AutoConfig.from_pretrained(folder)
    config.text_config.vocab_size = len(processor.tokenizer)
    model = transformers.Qwen2_5_VLForConditionalGeneration(config)
    with torch.no_grad():
        for weight in model.parameters():
            weight.zero_()  # The next token then only depends on the last one.
        model.model.language_model.norm.weight.fill_(1)
        embeddings = model.get_input_embeddings().weight
        embeddings[:, 0] = 1
        embeddings[answer_id, :2] = torch.tensor([0, 1])
        model.lm_head.weight[answer_id, 0] = 10
        model.lm_head.weight[processor.tokenizer.eos_token_id, 1] = 10
    model.save_pretrained(folder)
    processor.save_pretrained(folder)


def write_classifier(folder: Path, classes: tuple[str, ...]) -> None:
    """Write a classifier that prefers its first class."""
    import torch
    import transformers

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "image_size": 32}
    labels = dict(enumerate(classes))
    config = transformers.ViTConfig(**sizes, num_attention_heads=1, id2label=labels)
    model = transformers.ViTForImageClassification(config)
    with torch.no_grad():
        model.classifier.bias[0] = 5
    model.save_pretrained(folder)
    transformers.ViTImageProcessor(size={"height": 32, "width": 32}).save_pretrained(folder)


def write_language_model(folder: Path) -> None:
    """Write a narrow Qwen2.5-VL with the published size of its vocabulary."""
    import transformers

    rope = {"rope_type": "default", "rope_theta": 1e6, "mrope_section": [2, 1, 1]}
    text = {"vocab_size": 152_064, "hidden_size": 16, "intermediate_size": 16}
    text |= {"num_hidden_layers": 1, "num_attention_heads": 2, "num_key_value_heads": 1}
    vision = {"depth": 1, "hidden_size": 16, "num_heads": 2, "intermediate_size": 16}
    config = transformers.Qwen2_5_VLConfig(
        text_config=text | {"rope_parameters": rope}, vision_config=vision | {"out_hidden_size": 16}
    )
    transformers.Qwen2_5_VLForConditionalGeneration(config).save_pretrained(folder)


def write_autoencoder(folder: Path) -> None:
    from tests.tokenize_offline.tokenizers import autoencoders

    autoencoders.write_autoencoder(folder)


def write_infinity(folder: Path) -> None:
    from tests.tokenize_offline.tokenizers.seeded import write_tokenizer

    folder.mkdir()
    write_tokenizer("infinity", folder)


# Each function writes the stand-in for a model to a new folder. They import their libraries late,
# because these take seconds, and most recipes need none.
MODELS = {
    "google/siglip2-base-patch16-224": write_encoder,
    "HuggingFaceTB/SmolVLM-256M-Instruct": write_captioner,
    "Falconsai/nsfw_image_detection": partial(write_classifier, classes=("normal", "nsfw")),
    "Freepik/nsfw_image_detector": partial(
        write_classifier, classes=("neutral", "low", "medium", "high")
    ),
    "Qwen/Qwen2.5-VL-7B-Instruct": write_language_model,
    "stabilityai/sd-vae-ft-mse": write_autoencoder,
    "FoundationVision/Infinity": write_infinity,
}
