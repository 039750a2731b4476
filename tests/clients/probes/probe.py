"""Prints all that a program could log about each bad setting. See ../secrets_test.ts."""
import os
import sys
from typing import Optional

import distrilock


def report(error: Optional[BaseException]) -> None:
    if error is not None:
        print(error, repr(error), vars(error), getattr(error, "filename", ""))
        report(error.__cause__)
        report(error.__context__)


for server, variable, value in zip(*[iter(sys.argv[1:])] * 3):
    os.environ["DISTRILOCK_SERVER"] = server
    os.environ[variable] = value
    try:
        with distrilock.create_client() as client:
            client.acquire("a", wait=0)
    except Exception as error:
        report(error)
    del os.environ[variable]
    print("\f")
