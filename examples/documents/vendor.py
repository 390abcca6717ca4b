"""A stand-in for a vendor's API, which detects a text's language and allows ten requests in five seconds."""

import math
import time
from collections import Counter

from fastapi import FastAPI, HTTPException, Request

QUOTA = 10
WINDOW_SECONDS = 5

app = FastAPI()
requests = Counter[float]()


@app.post("/language")
async def detect(request: Request) -> str:
    window, elapsed = divmod(time.monotonic(), WINDOW_SECONDS)
    requests[window] += 1
    if requests[window] > QUOTA:
        raise HTTPException(429, headers={"Retry-After": str(math.ceil(WINDOW_SECONDS - elapsed))})
    words = (await request.body()).split()
    if not words:
        raise HTTPException(422, "The text is empty.")
    return "de" if b"der" in words else "en"
