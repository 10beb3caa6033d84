"""SigLIP 2 and SmolVLM on one core, compared with transformers. FOLDER contains photographs.

python -m benchmarks.real_models encoder|captions FOLDER [COUNT]
"""

import multiprocessing
import os
import resource
import socket
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import psutil
import pyarrow as pa
import torch
import transformers
from PIL import Image

from nextscale.infra.image.pixels import decode, to_struct
from nextscale.infra.schema import ERROR_TYPE
from nextscale.operators.image.image_embedding import ImageEmbedding
from nextscale.operators.image.topics import Topics
from nextscale.operators.models.image_features import ImageFeatures, features_of
from nextscale.operators.models.thresholds import SIGLIP2
from nextscale.operators.vlm.caption import Caption
from nextscale.operators.vlm.chat_completions import check_endpoint

SMOLVLM = "HuggingFaceTB/SmolVLM-256M-Instruct"
REQUEST = {"prompt": "caption.txt", "max_tokens": 80}  # as `init`


def table(images):
    return pa.table({"image": to_struct(images), "error": pa.nulls(len(images), ERROR_TYPE)})


def load_ours():
    encoder = ImageFeatures(SIGLIP2)
    topics, embedding = Topics(encoder), ImageEmbedding(encoder)
    return lambda images: np.stack(features_of(embedding(topics(encoder(table(images)))), encoder))


def load_whole_model():
    model = transformers.AutoModel.from_pretrained(SIGLIP2)
    processor = transformers.AutoProcessor.from_pretrained(SIGLIP2)
    model.get_text_features(**processor(text=["a cat"], return_tensors="pt"))  # as for prompts

    def encode(images):
        inputs = processor(images=[*map(Image.fromarray, images)], return_tensors="pt")
        features = model.get_image_features(**inputs).pooler_output
        return torch.nn.functional.normalize(features, dim=-1).numpy()

    return encode


@torch.inference_mode()
def measure(load, images):
    """Return the features, CPU seconds per image and peak memory in MB of this process."""
    encode = load()
    encode(images[:1])
    started_s = time.process_time()
    features = np.concatenate([encode(images[i : i + 8]) for i in range(0, len(images), 8)])
    cpu_s = (time.process_time() - started_s) / len(images)
    return features, cpu_s, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e3


def prepare():
    Topics(ImageFeatures(SIGLIP2)).prepare()


def encoder(images):
    with multiprocessing.get_context("spawn").Pool(1, maxtasksperchild=1) as pool:
        pool.apply(prepare)  # as the driver of a run does
        results = [pool.apply(measure, (load, images)) for load in (load_ours, load_whole_model)]
    for name, (_, cpu_s, peak_mb) in zip(("nextscale", "transformers"), results, strict=True):
        print(f"{name:14} {cpu_s * 1e3:5.0f} ms per image, peak {peak_mb:,.0f} MB")
    print(f"lowest cosine {(results[0][0] * results[1][0]).sum(1).min():.5f}")


def report(name, captions, cpu_s):
    num_usable = captions["checks"].to_pylist().count([])
    print(f"{name:20} {cpu_s / len(captions):5.1f} s per caption, {num_usable} pass the checks")


def cpu_time(server):
    """Return the CPU seconds of a server, whose model runs in a child process."""
    return sum(sum(p.cpu_times()[:2]) for p in (server, *server.children(recursive=True)))


def captions(images):
    local = Caption(engine="transformers", model=SMOLVLM, **REQUEST)
    local(table(images[:1]))
    started_s = time.process_time()
    report("nextscale", local(table(images)), time.process_time() - started_s)

    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        port = listener.getsockname()[1]
    program, url = Path(sys.executable).with_name("transformers"), f"http://localhost:{port}/v1"
    command = [program, "serve", SMOLVLM, "--port", str(port)]
    with psutil.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            while not any(c.status == "LISTEN" for c in server.net_connections()):
                assert server.poll() is None, "the server has ended"
                time.sleep(1)
            check_endpoint(url, SMOLVLM, timeout_s=120)
            remote = Caption(engine="openai", model=SMOLVLM, base_url=url, timeout_s=300, **REQUEST)
            started_s = cpu_time(server)
            result = remote(table(images))
            report("transformers serve", result, cpu_time(server) - started_s)
        finally:
            for process in (*server.children(recursive=True), server):
                process.kill()


if __name__ == "__main__":
    os.environ["OMP_NUM_THREADS"] = "1"
    torch.set_num_threads(1)
    work, folder, count = [*sys.argv[1:], 16][:3]
    files = sorted(Path(folder).iterdir())[: int(count)]
    {"encoder": encoder, "captions": captions}[work](
        [decode(file.read_bytes(), 512).rgb for file in files]
    )
