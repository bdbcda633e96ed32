"""Asks a service about each line. The service is simulated, so the example needs no network."""
import asyncio


async def ask(line):
    await asyncio.sleep(0.2)  # your request goes here
    return {"question": line, "answer": len(line)}
