"""A web server with CD images, which also misbehaves."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event, Thread
from urllib.parse import unquote

SIZE_MAX_MIB = 32


class MediaServer(ThreadingHTTPServer):
    """Controllers may download from below `allowed`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.origin = f"http://127.0.0.1:{self.server_port}"
        self.allowed = f"{self.origin}/isos/"
        self.files: dict[str, bytes] = {}
        self.requested: list[str] = []
        # A path that ends in `?held` is answered only when this is set.
        self.release = Event()


class Handler(BaseHTTPRequestHandler):
    server: MediaServer

    def do_GET(self) -> None:
        self.server.requested.append(self.path)
        path, _, query = self.path.partition("?")
        content = self.server.files.get(path.rpartition("/")[2])
        if query == "held":
            self.server.release.wait()
        with suppress(ConnectionError):
            if path.endswith("/redirect"):
                self.answer(302, {"Location": unquote(query) or self.path})
            elif path.endswith("/endless"):
                self.answer(200, {})
                while True:
                    self.wfile.write(bytes(1 << 20))
            elif content is None:
                self.answer(404, {})
            else:
                self.answer(200, {"Content-Length": query if query.isdigit() else str(len(content))})
                self.wfile.write(content)

    def answer(self, status: int, headers: dict[str, str]) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()


@contextmanager
def serving(server: ThreadingHTTPServer) -> Iterator[None]:
    Thread(target=server.serve_forever, daemon=True).start()
    try:
        yield
    finally:
        server.shutdown()
        server.server_close()
