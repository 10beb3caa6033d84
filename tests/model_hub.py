"""A real HTTP server with the interface of the Hugging Face Hub, and an empty cache."""

import hashlib
import json
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote, urlsplit

import pytest

from nextscale.infra.networks.hub import _download

TOKEN = "hf_testing"
_REQUEST = re.compile(r"(/api/models)?/([^/]+/[^/]+)(?:/(revision|tree|resolve)/([^/]+)/?(.*))?")


@dataclass
class Hub:
    """Repositories whose names contain `gated` refuse their files without `TOKEN`."""

    commits: dict[str, dict[str, bytes]] = field(default_factory=dict)  # their files by name
    refs: dict[str, dict[str, str]] = field(default_factory=dict)  # commits by hub id and revision
    requests: list[str] = field(default_factory=list)
    url: str = ""

    def publish(self, hub_id: str, folder: Path, tag: str = "main") -> str:
        """Commit the files of a folder to the main branch. Returns the commit."""
        commit = hashlib.sha1(str(len(self.commits)).encode()).hexdigest()
        files = (file for file in folder.rglob("*") if file.is_file())
        self.commits[commit] = {str(file.relative_to(folder)): file.read_bytes() for file in files}
        self.refs.setdefault(hub_id, {}).update(dict.fromkeys(("main", tag, commit), commit))
        return commit

    def answer(self, path: str, authorization: str = "") -> tuple[int, dict[str, str], bytes]:
        self.requests.append(path)
        match = _REQUEST.fullmatch(path)
        if match is None or match[2] not in self.refs:
            return 404, {"X-Error-Code": "RepoNotFound"}, b""
        _, hub_id, kind, revision, name = match.groups()
        if not (commit := self.refs[hub_id].get(revision or "main")):
            return 404, {"X-Error-Code": "RevisionNotFound"}, b""
        files = self.commits[commit]
        if kind == "tree":
            tree = [{"type": "file", "path": n, "size": len(files[n]), "oid": n} for n in files]
            return 200, {}, json.dumps(tree).encode()
        if kind != "resolve":
            return 200, {}, json.dumps({"id": hub_id, "sha": commit}).encode()
        if "gated" in hub_id and authorization != f"Bearer {TOKEN}":
            return 403, {"X-Error-Code": "GatedRepo"}, b""
        etag = hashlib.sha256(files[name]).hexdigest()
        return 200, {"X-Repo-Commit": commit, "ETag": etag}, files[name]


@contextmanager
def serve_hub(cache: Path, address: str = "127.0.0.1") -> Iterator[Hub]:
    """Let huggingface_hub use a new hub and this cache."""
    from huggingface_hub import constants, hf_api

    hub = Hub()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            path = unquote(urlsplit(self.path).path)
            status, headers, body = hub.answer(path, self.headers.get("Authorization", ""))
            self.send_response(status)
            for name, value in (headers | {"Content-Length": str(len(body))}).items():
                self.send_header(name, value)
            self.end_headers()
            if self.command == "GET":
                self.wfile.write(body)

        do_HEAD = do_GET  # noqa: N815

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer((address, 0), Handler)
    with server, pytest.MonkeyPatch.context() as patch:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        hub.url = url = f"http://{address}:{server.server_port}"
        template = f"{url}/{{repo_id}}/resolve/{{revision}}/{{filename}}"
        patch.setattr(hf_api.api, "endpoint", url)
        patch.setattr(constants, "ENDPOINT", url)
        patch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        patch.setattr(constants, "HF_HUB_CACHE", str(cache))
        patch.setattr(constants, "HF_HUB_OFFLINE", False)
        _download.cache_clear()
        yield hub
        server.shutdown()
    _download.cache_clear()
