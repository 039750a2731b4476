"""A FastAPI service that rebills each invoice in one request at a time, across all workers and hosts."""
import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException
from fastapi.responses import Response, StreamingResponse
from starlette.types import Receive, Scope, Send

import distrilock.aio

locks: distrilock.aio.Client


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    global locks
    async with distrilock.aio.create_client(prefix="billing/") as locks:  # reads DISTRILOCK_SERVER
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/invoices/{invoice}/rebill")
async def rebill(invoice: int) -> dict[str, int]:
    try:
        async with locks.lock(f"invoice/{invoice}", wait="1s") as lock:
            await asyncio.sleep(0.1)  # Your work goes here. Send lock.token with reads and writes.
            return {"token": lock.token}
    except distrilock.LockBusyError as error:
        raise HTTPException(409, "This invoice is already being rebilled.") from error
    except (distrilock.ConnectionError, distrilock.LockLostError) as error:
        raise HTTPException(503, "The lock service is unavailable.") from error


# This dependency must be asynchronous. A synchronous one would wait in FastAPI's thread pool, and enough waiters
# leave no thread for the request that has the lock.
async def lock_invoice(invoice: int) -> AsyncIterator[distrilock.aio.Lock]:
    try:
        async with locks.lock(f"invoice/{invoice}", wait="30s") as lock:
            yield lock
    except distrilock.LockBusyError as error:
        raise HTTPException(409, "This invoice is in use.") from error
    except (distrilock.ConnectionError, distrilock.LockLostError) as error:
        raise HTTPException(503, "The lock service is unavailable.") from error


@app.post("/invoices/{invoice}/send")
def send(lock: Annotated[distrilock.aio.Lock, Depends(lock_invoice)]) -> dict[str, int]:
    # Your blocking work goes here. Check the lock afterwards, because the dependency ends after the response.
    lock.check()
    return {"token": lock.token}


class LockedStream(Response):
    """Streams under a lock. A lock inside the generator would stay, because nothing closes it after a disconnect."""

    def __init__(self, name: str, generate: Callable[[distrilock.aio.Lock], Iterator[str]]) -> None:
        super().__init__()
        self.name, self.generate = name, generate

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with locks.lock(self.name, wait="30s") as lock:
            await StreamingResponse(self.generate(lock))(scope, receive, send)


@app.get("/invoices/{invoice}/lines")
def export(invoice: int) -> Response:
    def lines(lock: distrilock.aio.Lock) -> Iterator[str]:
        for number in range(1_000):
            time.sleep(0.1)  # Read the next line here.
            lock.check()
            yield f"line {number}\n"

    return LockedStream(f"invoice/{invoice}", lines)
