"""A FastAPI service that rebills each invoice in one request at a time, across all workers and hosts."""
import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException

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
