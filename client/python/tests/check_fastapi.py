"""Tests examples/fastapi_app.py for tests/clients/python_package_test.ts. Kills the daemon whose pid it is given."""
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from fastapi.testclient import TestClient
from fastapi_app import app

import distrilock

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
