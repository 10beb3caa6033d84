"""`forget` in a bucket that keeps the earlier versions of its files."""

import io
from itertools import product

import pyarrow.parquet as pq
import pytest
from botocore.session import Session

from tests.clusters.runs import Command, write_recipe

pytestmark = pytest.mark.integration


def versions_with_the_sample(bucket):
    """Read all versions of all files but the sources with another client."""
    name = bucket.root.removeprefix("s3://")
    client = Session().create_client("s3")
    keys = []
    for page in client.get_paginator("list_object_versions").paginate(Bucket=name):
        for version in page.get("Versions", ()):
            if version["Key"].startswith("source/"):
                continue
            place = {"Key": version["Key"], "VersionId": version["VersionId"]}
            data = client.get_object(Bucket=name, **place)["Body"].read()
            if data.startswith(b"PAR1"):
                data = str(pq.read_table(io.BytesIO(data)).to_pylist()).encode()
            keys += [version["Key"]] * (b"photo0003" in data or b"colours number 3" in data)
    client.close()
    return keys


def test_earlier_versions_are_removed_or_named(tmp_path, bucket, proxy):
    name = bucket.root.removeprefix("s3://")
    enabled = {"Status": "Enabled"}
    bucket.fs.call_s3("put_bucket_versioning", Bucket=name, VersioningConfiguration=enabled)
    write_recipe(tmp_path, bucket, 6)
    elsewhere = f"export recipe.yaml --format folder --output {bucket.path('out')}"
    for line in ("curate recipe.yaml", "export recipe.yaml", elsewhere, "report recipe.yaml"):
        Command(tmp_path, line).finish()
    [export] = {*bucket.names("ws/exports")} - {"_elsewhere"}
    of_the_user = ["ws/notes.txt", "ws/index.html", "ws/exports/notes.txt", "out/train/0.npz"]
    of_the_user += [f"ws/exports/{export}/data/latents.npz", "ws/exports/mine/README.md"]
    of_the_user += ["ws/leases/contract.pdf", "ws/site/_index.json", "ws/b/samples/a/_table.json"]
    for path, draft in product(of_the_user, (b"", b"first", b"second")):
        bucket.write(path, draft)
    (tmp_path / "ids.txt").write_text("photo0003.jpg\n")

    def forget(options=""):
        return Command(tmp_path, f"forget recipe.yaml {options}", **proxy.variables)

    answers = iter(["ExpiredToken"])
    proxy.rule = lambda _, path: next(answers, None) if "/out/" in path else None
    assert "cannot look at the export in" in forget("--ids ids.txt").finish(2)

    proxy.rule = lambda _, path: "AccessDenied" if "?versions" in path else None
    assert "Allow s3:GetBucketVersioning, s3:List" in forget("--ids ids.txt").finish(2)

    requests = [""]

    def refuse_after_the_listing(method, path):
        requests.append(path)
        is_listed = any("?versions" in earlier for earlier in requests)
        return "AccessDenied" if is_listed and method == "POST" else None

    proxy.rule = refuse_after_the_listing
    assert "earlier versions of files that may contain the samples, such as" in forget().finish(2)
    kept = versions_with_the_sample(bucket)
    assert len(kept) >= 4
    assert {key.partition("/")[0] for key in kept} == {"ws", "out"}
    assert any(key.endswith(".html") for key in kept)

    proxy.rule = lambda *_: None
    forget().finish()
    assert versions_with_the_sample(bucket) == []
    for path in of_the_user:
        listing = bucket.fs.call_s3("list_object_versions", Bucket=name, Prefix=path)
        assert len(listing["Versions"]) == 3, path
