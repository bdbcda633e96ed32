"""Makes 40 shards with the webdataset package, and compares its samples with those that Millrace reads and writes."""

import glob
import os

import millrace as mill
import numpy as np
import webdataset as wds

os.mkdir("shards")
for shard in range(40):
    with wds.TarWriter(f"shards/{shard:02}.tar" + ".gz" * (shard == 39)) as to:
        for n in 2 * shard, 2 * shard + 1:
            sample = {"__key__": f"k/{n}", "cls": n, "json": {"n": [n]}, "npy": np.arange(3) + n}
            sample["png"] = np.full((2, 3, 3), n, np.uint8)
            to.write(sample | ({"en.txt": "grün"} if n % 3 else {}))


def plain(samples):
    """Returns the fields of samples by their keys."""
    return {
        s["__key__"]: {k: np.asarray(v).tolist() for k, v in s.items() if v is not None and k[0] != "_"}
        for s in samples
    }


def theirs(pattern):
    return plain(wds.WebDataset(sorted(glob.glob(pattern)), shardshuffle=False).decode("rgb8"))


want = theirs("shards/*")
assert len(want) == 80
assert plain(mill.read_webdataset("shards/")) == want
mill.read_webdataset("shards/{00..38}.tar").write_webdataset("written")
mill.read_webdataset("shards/39.tar.gz", decoder=None).write_webdataset("written", encoder=None, mode="append")
assert theirs("written/*.tar") == want
