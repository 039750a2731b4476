"""Tests examples/fastapi_app.py for tests/clients/python_package_test.ts. Kills the daemon whose pid it is given."""
import os
import signal
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import httpx
import uvicorn
from fastapi.testclient import TestClient
from fastapi_app import app

import distrilock

# The test client reads a whole response, so only a real server can see a disconnect.
with socket.create_server(("127.0.0.1", 0)) as listener, distrilock.connect(prefix="billing/") as rival:
    server = uvicorn.Server(uvicorn.Config(app, log_level="warning"))
    serving = threading.Thread(target=server.run, args=([listener],), daemon=True)
    serving.start()
    url = f"http://127.0.0.1:{listener.getsockname()[1]}/invoices/7/lines"
    with httpx.stream("GET", url, trust_env=False) as response:
        lines = response.iter_lines()
        assert [next(lines) for _ in range(3)] == ["line 0", "line 1", "line 2"]
        assert response.headers["content-type"].startswith("text/plain")
        assert httpx.get(url, trust_env=False).status_code == 409, "the lock is held while the response streams"
    rival.acquire("invoice/7", wait=5)
    server.should_exit = True
    serving.join()

with TestClient(app) as http:
    first, second = (http.post("/invoices/42/rebill").json()["token"] for _ in range(2))
    assert first < second
    with distrilock.lock("billing/invoice/42", wait=0):
        assert http.post("/invoices/42/rebill").status_code == 409
        assert http.post("/invoices/43/rebill").status_code == 200
    # More requests wait than FastAPI has threads.
    with ThreadPoolExecutor(60) as pool, distrilock.connect() as client:
        with client.lock("billing/invoice/42"):
            responses = pool.map(http.post, ["/invoices/42/send"] * 60)
            end = time.monotonic() + 20
            while client.who("billing/invoice/42")["waitingCount"] < 60:
                assert time.monotonic() < end, "expected 60 waiters"
                time.sleep(0.01)
        assert len({response.json()["token"] for response in responses}) == 60
    os.kill(int(sys.argv[1]), signal.SIGKILL)
    assert http.post("/invoices/42/rebill").status_code == 503
