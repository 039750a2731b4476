"""A FastAPI service that rebills each invoice in one request at a time, across all workers and hosts."""
import asyncio
import time
from collections.abc import AsyncIterator, Callable, Generator
from contextlib import asynccontextmanager, closing
from typing import Annotated, Any

from fastapi import Depends, FastAPI, HTTPException
from fastapi.concurrency import iterate_in_threadpool
from fastapi.responses import StreamingResponse
from starlette.types import Receive, Scope, Send

import distrilock.aio

Chunks = Generator[str, None, None]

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


class LockedStream(StreamingResponse):
    """Streams under a lock. A lock inside the generator would stay, because nothing closes it after a disconnect."""

    def __init__(self, name: str, generate: Callable[[distrilock.aio.Lock], Chunks], **options: Any) -> None:
        super().__init__((), **options)
        self.name, self.generate = name, generate

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            async with locks.lock(self.name, wait="1s") as lock:
                with closing(self.generate(lock)) as chunks:
                    self.body_iterator = iterate_in_threadpool(chunks)
                    await super().__call__(scope, receive, send)
        except distrilock.LockBusyError as error:
            raise HTTPException(409, "This invoice is in use.") from error


@app.get("/invoices/{invoice}/lines")
def export(invoice: int) -> LockedStream:
    def lines(lock: distrilock.aio.Lock) -> Chunks:
        for number in range(1_000):
            time.sleep(0.1)  # Read the next line here.
            lock.check()
            yield f"line {number}\n"

    return LockedStream(f"invoice/{invoice}", lines, media_type="text/plain")
