"""``nextscale export CHECKPOINT FOLDER``: write a trained model as safetensors."""

import argparse


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("checkpoint", help="a step-... folder of a run's checkpoints")
    parser.add_argument("folder", help="the folder to write")
    parser.add_argument("--dtype", choices=["bfloat16", "float32"], default="bfloat16")


def run_command(args: argparse.Namespace) -> None:
    import torch

    from nextscale.trainer.export import export

    export(args.checkpoint, args.folder, getattr(torch, args.dtype))
