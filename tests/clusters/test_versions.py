"""`forget` in a bucket that keeps the earlier versions of its files."""

import io
from itertools import product

import pyarrow.parquet as pq
import pytest
from botocore.session import Session

from tests.clusters.runs import run_in_process, write_recipe

pytestmark = pytest.mark.integration


def versions_with_the_sample(bucket):
    """Return the key of each file version outside the source that contains photo 3."""
    name = bucket.root.removeprefix("s3://")
    client = Session().create_client("s3")
    keys = []
    for page in client.get_paginator("list_object_versions").paginate(Bucket=name):
        for version in page.get("Versions", ()):
            if version["Key"].startswith("source/"):
                continue
            version_key = {"Key": version["Key"], "VersionId": version["VersionId"]}
            data = client.get_object(Bucket=name, **version_key)["Body"].read()
            if data.startswith(b"PAR1"):
                data = str(pq.read_table(io.BytesIO(data)).to_pylist()).encode()
            keys += [version["Key"]] * (b"photo0003" in data or b"colours number 3" in data)
    client.close()
    return keys


@pytest.mark.nightly
def test_forget_removes_earlier_file_versions_or_reports_that_they_remain(tmp_path, bucket, proxy):
    # A versioned bucket gets a workspace, two exports and a report.
    bucket_name = bucket.root.removeprefix("s3://")
    enabled = {"Status": "Enabled"}
    bucket.fs.call_s3("put_bucket_versioning", Bucket=bucket_name, VersioningConfiguration=enabled)
    write_recipe(tmp_path, bucket, 6)
    export_elsewhere = f"export recipe.yaml --format folder --output {bucket.path('out')}"
    for line in (
        "curate recipe.yaml",
        "export recipe.yaml",
        export_elsewhere,
        "report recipe.yaml",
    ):
        run_in_process(tmp_path, line)

    # The user's own files have three versions each, which `forget` must not touch.
    # Some are inside the default export, which is the only entry here besides `_elsewhere`.
    [export] = {*bucket.names("ws/exports")} - {"_elsewhere"}
    user_files = ["ws/notes.txt", "ws/index.html", "ws/exports/notes.txt", "out/train/0.npz"]
    user_files += [f"ws/exports/{export}/data/latents.npz", "ws/exports/mine/README.md"]
    user_files += ["ws/leases/contract.pdf", "ws/site/_index.json", "ws/b/samples/a/_table.json"]
    for path, draft in product(user_files, (b"", b"first", b"second")):
        bucket.write(path, draft)
    (tmp_path / "ids.txt").write_text("photo0003.jpg\n")

    def forget(options="", status=0):
        return run_in_process(tmp_path, f"forget recipe.yaml {options}", status, **proxy.variables)

    # The command fails if it cannot read the export outside the workspace.
    answers = iter(["ExpiredToken"])
    proxy.rule = lambda _, path: next(answers, None) if "/out/" in path else None
    assert bucket.path("ws/exports/_elsewhere") in forget("--ids ids.txt", status=2)

    # The command fails if it may not list the versions.
    proxy.rule = lambda _, path: "AccessDenied" if "?versions" in path else None
    assert "s3:GetBucketVersioning, s3:ListBucketVersions" in forget("--ids ids.txt", status=2)

    # The command fails if it may list the versions, but may not delete them.
    requests = [""]

    def refuse_after_the_listing(method, path):
        requests.append(path)
        is_listed = any("?versions" in earlier for earlier in requests)
        return "AccessDenied" if is_listed and method == "POST" else None

    proxy.rule = refuse_after_the_listing
    assert "s3:DeleteObjectVersion" in forget(status=2)
    remaining_keys = versions_with_the_sample(bucket)
    assert len(remaining_keys) >= 4
    assert {key.partition("/")[0] for key in remaining_keys} == {"ws", "out"}
    assert any(key.endswith(".html") for key in remaining_keys)

    # With all permissions, no version contains the sample any more.
    proxy.rule = lambda *_: None
    forget()
    assert versions_with_the_sample(bucket) == []
    for path in user_files:
        listing = bucket.fs.call_s3("list_object_versions", Bucket=bucket_name, Prefix=path)
        assert len(listing["Versions"]) == 3, path
