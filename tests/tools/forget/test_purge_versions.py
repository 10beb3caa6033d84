"""Deleting the earlier versions of files in a versioned bucket. tests/clusters has the rest."""

from nextscale.infra.store.object_versions import earlier_versions, remove_versions
from nextscale.infra.store.storage import Storage
from nextscale.tools.forget import purge_versions

LEASE = "leases/removal/lease.json"


def test_a_lease_that_is_renewed_meanwhile_does_not_fail_a_takedown(s3, monkeypatch):
    storage = Storage(s3)
    options = {"Bucket": s3.removeprefix("s3://"), "VersioningConfiguration": {"Status": "Enabled"}}
    storage.fs.call_s3("put_bucket_versioning", **options)
    storage.write(LEASE, b"first")
    storage.write(LEASE, b"second")

    def remove_and_renew(storage, versions):
        remove_versions(storage, versions)
        storage.write(LEASE, b"third")

    monkeypatch.setattr(purge_versions, "remove_versions", remove_and_renew)
    assert purge_versions.purge_versions(storage, [], is_input=lambda _: False) == 1
    # The renewal has made the second content an earlier version.
    assert [version.size_bytes for version in earlier_versions(storage)] == [len(b"second")]
