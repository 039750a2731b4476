"""Buffers and frames the messages of one non-blocking connection."""
from __future__ import annotations

import socket
import ssl
from typing import List, Optional

BLOCKED = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
BYE = b'{"id": 1, "op": "bye"}\n'
READ_BYTES = 65_536


class Wire:
    """Only the I/O thread uses it."""

    def __init__(self, connection: socket.socket, received: bytes) -> None:
        self.socket = connection
        self.output = bytearray()
        self.error: Optional[OSError] = None  # why reading has failed
        self._input = bytearray(received)
        # TLS returns one record per read, so a short read does not mean that nothing is left.
        self._is_tls = hasattr(connection, "pending")

    def flush(self) -> None:
        try:
            while self.output:
                del self.output[: self.socket.send(self.output)]
        except OSError:  # The write would block, or the next read reports the error.
            pass

    def read_lines(self, is_thorough: bool) -> List[bytearray]:
        """
        Returns the complete lines that have arrived, and sets `error` if the connection has failed after them.
        Without `is_thorough` it saves a system call, and may leave that failure to the next call.
        """
        try:
            while data := self.socket.recv(READ_BYTES):
                self._input += data
                if len(data) < READ_BYTES and not (is_thorough or self._is_tls):
                    break
            else:
                raise ConnectionResetError("the server closed the connection")
        except BLOCKED:
            pass
        except OSError as error:
            self.error = error
        lines = self._input.split(b"\n")
        self._input = lines.pop()
        return lines
