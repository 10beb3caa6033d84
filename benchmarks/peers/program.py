"""Run one program of a row in its own environment: python program.py MODULE FUNCTION FOLDER.

The function prepares the work (imports, the start of Ray) and returns it. The lines `start` and the
result tell `benchmarks.peers` which part to measure.
"""

import importlib
import json
import sys
import time
from pathlib import Path

if __name__ == "__main__":
    module, function, folder = sys.argv[1:]
    sys.path[0] = str(Path(__file__).parents[2])
    work = getattr(importlib.import_module(f"benchmarks.peers.{module}"), function)(folder)
    print("start", flush=True)
    started = time.process_time()
    result = work()
    print(json.dumps(result | {"cpu_s": time.process_time() - started}), flush=True)
    sys.stdin.read()  # its processes must exist until they have been measured
