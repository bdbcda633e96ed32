"""Functions that return the SHA-256 of an item, unless the item's first byte asks for a fault."""

import asyncio
import hashlib
import os
import signal
import time

GOOD, RAISES, CRASHES, SLOW = range(4)


def one(item: bytes) -> bytes:
    digest = hashlib.sha256(item)
    if item[0] == RAISES:
        raise ValueError(digest.hexdigest())
    if item[0] == CRASHES:
        os.kill(os.getpid(), signal.SIGKILL)
    if item[0] == SLOW:
        time.sleep(0.02)
    return digest.digest()


def many(items: list[bytes]) -> list[bytes]:
    return [one(item) for item in items]


async def awaited(item: bytes) -> bytes:
    await asyncio.sleep(item[-1] % 3 / 1000)  # so that items finish out of order
    return one(item)
