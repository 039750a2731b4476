"""The driver of the Python client. See ../README.md."""
import asyncio
import json
import sys
import threading
import time
import urllib.request

import distrilock

ERROR_KINDS = {
    distrilock.LockBusyError: "busy",
    distrilock.ConnectionError: "unavailable",
    distrilock.LockLostError: "lost",
    distrilock.InvalidRequestError: "invalid",
    distrilock.AccessDeniedError: "denied",
    asyncio.CancelledError: "cancelled",
    Exception: "other",
}


def emit(id, **fields):
    print(json.dumps({"id": id, "atMs": time.time_ns() // 1_000_000, **fields}), flush=True)


def emit_error(id, error):
    kind = next(kind for error_class, kind in ERROR_KINDS.items() if isinstance(error, error_class))
    if getattr(error, "code", None) == "DEADLOCK":
        kind = "deadlock"
    retry_after = getattr(error, "retry_after", None)
    details = {} if retry_after is None else {"retryAfterMs": retry_after * 1000}
    emit(id, error=kind, message=repr(error), **details)


def to_arguments(fields):
    """Returns a request's fields as keyword arguments, for example `waitMs` as `wait` in seconds."""
    for field in list(fields):
        if field.endswith("Ms"):
            option = field.removesuffix("Ms").replace("maxHold", "max_hold").replace("atLeast", "at_least")
            fields[option] = fields.pop(field) / 1000
    if "onlyNew" in fields:
        fields["only_new"] = fields.pop("onlyNew")
    return fields


def call_counter(method, url):
    with urllib.request.urlopen(urllib.request.Request(url, method=method)) as response:
        return int(response.read())


class Driver:
    def __init__(self, client):
        self.client = client
        self.held = {}
        self.tasks = {}
        self.gates = {}
        self.cancelled = set()

    async def serve(self):
        async with self.client:
            while line := await asyncio.to_thread(sys.stdin.readline):
                request = json.loads(line, object_hook=to_arguments)
                if request.pop("endless", False):  # `asyncio.run` cancels the tasks of this thread at the end.
                    threading.Thread(target=asyncio.run, args=[self.respond(**request)], daemon=True).start()
                else:
                    self.tasks[request["id"]] = asyncio.create_task(self.respond(**request))

    async def respond(self, id, op, **fields):
        try:
            result = await getattr(self, op)(id, **fields)
            emit(id, **(result or {}))
        except (Exception, asyncio.CancelledError) as error:
            emit_error(id, error)

    async def acquire(self, id, names, **options):
        lock = await self.client.acquire(names, on_lost=lambda _: emit(id, event="lost"), **options)
        self.held[id] = lock
        return {"token": lock.token}

    async def release(self, id, target):
        held = self.held[target]
        if not await held.release():
            if isinstance(held, distrilock.aio.Lock):
                held.check()
            return {"error": "lost"}

    async def check(self, id, target):
        return {"held": self.held[target].held}

    async def cancel(self, id, target):
        self.cancelled.add(target)
        self.tasks[target].cancel()

    async def increment(self, id, name, url):
        async with self.client.lock(name) as lock:
            value = await asyncio.to_thread(call_counter, "GET", f"{url}?token={lock.token}")
            await asyncio.to_thread(call_counter, "POST", f"{url}?token={lock.token}&value={value + 1}")

    async def repeat(self, id, name, count):
        for _ in range(count):
            async with self.client.lock(name):
                pass

    async def block(self, id, name, via=None, inner=None, **options):
        gate = self.gates[id] = asyncio.Event()
        result = {}
        options["on_lost"] = lambda _: emit(id, event="lost")

        async def work(lock, *_):
            emit(id, event="entered", token=lock.token)
            try:
                await gate.wait()
            finally:
                # Cancelled work may take time to stop. A leader's work is also cancelled by the loss.
                if via == "lead" or id in self.cancelled:
                    await gate.wait()
            if inner:
                async with self.client.lock(inner.pop("name"), **inner) as nested:
                    result["token"] = nested.token

        if via == "once":
            await self.client.once(name, work, schedule="@yearly", **options)
        elif via == "lead":
            await self.client.lead(name, work, **options)
        else:
            async with self.client.lock(name, **options) as lock:
                await work(lock)
        return result

    async def proceed(self, id, target):
        self.gates[target].set()

    async def close(self, id):
        await self.client.close()

    async def lease(self, id, name, **options):
        lease = self.held[id] = await self.client.lease(name, **options)
        return {"token": lease.token, "key": lease.key, "isNew": lease.is_new}

    async def restore(self, id, name, key):
        lease = self.held[id] = await self.client.restore_lease(name, key)
        return {"token": lease.token}

    async def attempt(self, id, name, key, **options):
        lease = self.held[id] = await self.client.start_attempt(name, key, **options)
        return {"token": lease.token}

    async def consume(self, id, name, key, attempt, fail=False):
        async with await self.client.start_attempt(name, key, attempt=attempt):
            if fail:
                raise RuntimeError("The job failed.")

    async def renew(self, id, target, ttl):
        await self.held[target].renew(ttl)

    async def once(self, id, name, schedule, fail=False, reason="", **options):
        async def work(lock, context):
            if fail:
                raise RuntimeError(f"The job failed. {reason}")

        result = await self.client.once(name, work, schedule=schedule, **options)
        return {"ran": result.ran, "skipped": result.skipped}

    async def lead(self, id, name, **options):
        async def work(lock):
            emit(id, event="elected", token=lock.token)
            try:
                await asyncio.Event().wait()
            finally:
                emit(id, event="lost")

        await self.client.lead(name, work, **options)


try:
    driver = Driver(distrilock.aio.create_client())
except distrilock.LockError as error:
    emit_error(0, error)
    sys.exit(1)
emit(0)
asyncio.run(driver.serve())
