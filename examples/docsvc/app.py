"""A web service that embeds texts, without loading a model itself."""

from typing import Any

import millrace
from fastapi import FastAPI

app = FastAPI()
cluster = millrace.connect()


@app.post("/embed")
async def embed(texts: list[str]) -> list[Any]:
    outcomes = await cluster.aio.call("embed", texts, timeout=10, return_exceptions=True)
    # An error's further lines have the traceback, which is not for the service's clients.
    return [{"error": str(o).splitlines()[0]} if isinstance(o, Exception) else o for o in outcomes]
