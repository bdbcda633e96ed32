import httpx
from millrace import BadRecord

class Ask:
    def __init__(self, url):
        self.client = httpx.AsyncClient(base_url=url, timeout=None, limits=httpx.Limits(max_connections=None))

    async def __call__(self, record):
        response = await self.client.post("/answers", json=record)
        if response.status_code == 400:
            raise BadRecord(response.text)  # a retry would not help
        response.raise_for_status()
        return {**record, "answer": response.text}
