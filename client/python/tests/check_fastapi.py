"""Tests examples/fastapi_app.py for tests/clients/python_package_test.ts. Kills the daemon whose pid it is given."""
import os
import signal
import sys

from fastapi.testclient import TestClient
from fastapi_app import app

import distrilock

with TestClient(app) as http:
    first, second = (http.post("/invoices/42/rebill").json()["token"] for _ in range(2))
    assert first < second
    with distrilock.lock("billing/invoice/42", wait=0):
        assert http.post("/invoices/42/rebill").status_code == 409
        assert http.post("/invoices/43/rebill").status_code == 200
    os.kill(int(sys.argv[1]), signal.SIGKILL)
    assert http.post("/invoices/42/rebill").status_code == 503
