"""Starts and controls the Deno process of the pytest fixture. server/testing/fixture_process.ts has the protocol."""
from __future__ import annotations

import contextlib
import json
import os
import subprocess
import threading

from distrilock._errors import Message, from_response

from ._command import DENO_ENVIRONMENT, deno_command


class ServerProcess:
    def __init__(self) -> None:
        # The process has a client of its own, which must not read the application's settings.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("DISTRILOCK_")}
        self._process = subprocess.Popen(
            deno_command("fixture_process"), stdin=subprocess.PIPE, stdout=subprocess.PIPE,
            env={**environment, **DENO_ENVIRONMENT},
            start_new_session=True,  # After Ctrl-C, the teardown of fixtures still needs the server.
        )
        self._mutex = threading.Lock()
        self._last_id = 0

    def call(self, op: str, **fields: object) -> Message:
        """Returns the response to a command. Raises LockError if the server refuses the command."""
        commands, responses = self._process.stdin, self._process.stdout
        assert commands is not None and responses is not None
        with self._mutex:
            self._last_id += 1
            with contextlib.suppress(BrokenPipeError):  # The missing response is reported below.
                commands.write(json.dumps({"id": self._last_id, "op": op, **fields}).encode() + b"\n")
                commands.flush()
            for line in responses:
                response: Message = json.loads(line)
                if response["id"] != self._last_id:
                    continue  # Its caller was interrupted, by a test's timeout for example.
                if "error" in response:
                    raise from_response(response["error"])
                return response
        raise RuntimeError(f"The distrilock test server has exited with status {self._process.wait()}. See its stderr.")

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()
