"""The only writer of the stderr of `raytx up --foreground`, for all processes of its deployment.

One thread reads what those processes send, and another writes it out. If the reader of stderr
stops, only the second thread waits: the lines are queued, and then dropped and counted.
"""

import os
import secrets
import select
import selectors
import socket
import threading
from collections import deque
from contextlib import suppress
from typing import Any, Final

import msgspec

from raytx.storage.system import is_same_user
from raytx.telemetry.event_log import (
    OUTPUT_SOCKET,
    PACKET_BYTES_MAX,
    SUPERVISOR,
    make_event,
    text_of_event,
)

QUEUED_BYTES_MAX = 8 * 1024 * 1024
# How long the command's exit waits for the reader.
FLUSH_S_MAX: Final = 2.0
_STDERR: Final = 2
_EVENTS: Final = msgspec.json.Decoder(dict[str, Any])


class OutputRelay:
    """Relays from its creation until `close`.

    Unless it `listens`, only its own process can send it events.

    Attributes:
        pipe: the descriptor for the supervisor's stdout and stderr.
        variables: the environment variables by which the processes find this relay.
    """

    def __init__(self, *, as_json: bool, output: int = _STDERR, listens: bool = True) -> None:
        self._as_json = as_json
        self._output = output
        self._lines: deque[bytes] = deque()
        self._queued_bytes = 0
        self._dropped = 0
        self._changed = threading.Condition()
        self._is_closing = False
        self._printed, self.pipe = os.pipe()
        self._unfinished = b""
        self.variables: dict[str, str] = {}
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._printed, selectors.EVENT_READ, self._read_printed)
        if listens:
            self._listen()
        self._reader = threading.Thread(target=self._read, name="raytx-output", daemon=True)
        self._reader.start()
        threading.Thread(target=self._write, name="raytx-output", daemon=True).start()

    def log_event(self, event: str, *, level: str = "INFO", message: str) -> None:
        """Write one of the command's own events, whatever the log level."""
        self._put(self._line_of(make_event(SUPERVISOR, level, event, message)))

    def send(self, packet: bytes) -> None:
        """Write an event that is encoded as JSON."""
        # An app's own program may inherit the variable, so a packet could be anything.
        with suppress(msgspec.DecodeError, KeyError):
            self._put(self._line_of(_EVENTS.decode(packet)))

    def note(self, text: str) -> None:
        self.write_text(f"raytx: {text}")

    def write_text(self, text: str) -> None:
        """Write whole lines that are not an event."""
        if self._as_json:
            self.log_event("printed", message=text)
        else:
            self._put(f"{text}\n".encode(errors="backslashreplace"))

    def close(self) -> None:
        """Write what the processes have sent so far, if the reader takes it in time."""
        self._is_closing = True
        # This wakes the reading thread, and ends an unfinished line.
        os.write(self.pipe, b"\n")
        self._reader.join(FLUSH_S_MAX)
        with self._changed:
            self._changed.wait_for(lambda: not self._lines, FLUSH_S_MAX)

    def _listen(self) -> None:
        name = self.variables[OUTPUT_SOCKET] = f"raytx-output-{secrets.token_hex(16)}"
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        listener.bind(f"\0{name}")
        listener.listen(socket.SOMAXCONN)
        self._selector.register(listener, selectors.EVENT_READ, self._accept)

    def _read(self) -> None:
        while ready := self._selector.select(0 if self._is_closing else None):
            for key, _ in ready:
                key.data(key.fileobj)
        for key in list(self._selector.get_map().values()):
            if isinstance(key.fileobj, socket.socket):
                key.fileobj.close()
        self._selector.close()

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):
            link, _ = listener.accept()
            if is_same_user(link):
                self._selector.register(link, selectors.EVENT_READ, self._read_event)
            else:
                link.close()

    def _read_event(self, link: socket.socket) -> None:
        packet = b""
        with suppress(OSError):
            packet = link.recv(PACKET_BYTES_MAX)
        if not packet:
            self._selector.unregister(link)
            link.close()
            return
        self.send(packet)

    def _read_printed(self, pipe: int) -> None:
        data = self._unfinished + os.read(pipe, PACKET_BYTES_MAX)
        lines, _, self._unfinished = data.rpartition(b"\n")
        if len(self._unfinished) > PACKET_BYTES_MAX:
            lines = data
            self._unfinished = b""
        if lines.strip():
            self.write_text(lines.rstrip().decode(errors="backslashreplace"))

    def _line_of(self, event: dict[str, Any]) -> bytes:
        line = msgspec.json.encode(event) if self._as_json else text_of_event(event).encode()
        return line + b"\n"

    def _put(self, line: bytes) -> None:
        with self._changed:
            # Once lines are dropped, all are until the queue is empty, so there is a single gap.
            if self._dropped or self._queued_bytes + len(line) > QUEUED_BYTES_MAX:
                self._dropped += 1
            else:
                self._append(line)

    def _append(self, line: bytes) -> None:
        self._lines.append(line)
        self._queued_bytes += len(line)
        self._changed.notify_all()

    def _write(self) -> None:
        while True:
            with self._changed:
                line = self._changed.wait_for(lambda: self._lines)[0]
            self._write_line(line)
            with self._changed:
                self._queued_bytes -= len(self._lines.popleft())
                if self._dropped and not self._lines:
                    self._report_gap()
                self._changed.notify_all()

    def _report_gap(self) -> None:
        message = f"{self._dropped:,} lines were not read in time; the log files have the events"
        self._dropped = 0
        self._append(self._line_of(make_event(SUPERVISOR, "WARNING", "lines_dropped", message)))

    def _write_line(self, line: bytes) -> None:
        # The reader may have gone for good.
        with suppress(OSError):
            while line:
                try:
                    line = line[os.write(self._output, line) :]
                except BlockingIOError:
                    select.select([], [self._output], [])
