"""Makes random calls until the file `stop` exists, and exits with an error at the first wrong outcome."""

import asyncio
import hashlib
import os
import random
import sys

import millrace
from digests import CRASHES, GOOD, RAISES, SLOW

cluster = millrace.connect(sys.argv[1].split(","), pki="pki")
calls = 0


def draw_item(rng, is_slow):
    kind = rng.choices([GOOD, RAISES, CRASHES], [10_000, 200, 1])[0]
    return bytes([SLOW if is_slow else kind]) + rng.randbytes(rng.randrange(6000))


def check(item, outcome):
    digest = hashlib.sha256(item)
    if item[0] == RAISES:
        assert isinstance(outcome, Exception) and digest.hexdigest() in str(outcome), outcome
    elif item[0] == CRASHES:
        assert isinstance(outcome, Exception), outcome
    else:
        assert outcome == digest.digest(), outcome


async def call_repeatedly(rng):
    global calls
    while not os.path.exists("stop"):
        timeout = rng.uniform(0.001, 0.03) if rng.random() < 0.002 else None
        items = [draw_item(rng, timeout is not None) for _ in range(rng.choice([1, 1, 1, 4]))]
        function = rng.choice(["one", "many", "awaited"])
        try:
            outcomes = await cluster.aio.call(function, items, timeout=timeout, return_exceptions=True)
        except millrace.JobError as error:
            assert timeout is not None and error.code == "TIMEOUT", error
            continue
        for item, outcome in zip(items, outcomes, strict=True):
            check(item, outcome)
        calls += 1
        if calls % 100 == 0:
            with open("python-calls", "a") as progress:
                progress.write("." * 100)


async def main():
    await cluster.aio.call("one", [bytes([GOOD])])
    await asyncio.gather(*(call_repeatedly(random.Random(f"{sys.argv[2]} {n}")) for n in range(32)))


asyncio.run(main())
