"""A webhook for tests: `webhooks.py PORT DIRECTORY SECRET [CERTIFICATE KEY]`.

The path /NAME/... answers as the file NAME.mode says, by default with 200. The file NAME.log gets
a line for each request.
"""

import json
import ssl
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from standardwebhooks import Webhook, WebhookVerificationError

port, directory, secret, *certificate = sys.argv[1:]


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        length = int(self.headers["content-length"])
        body = self.rfile.read(length)
        if len(body) < length:
            return  # The node was killed.
        name = Path(directory, self.path.split("/")[1])
        mode = (
            name.with_suffix(".mode").read_text() if name.with_suffix(".mode").exists() else "200"
        )
        try:
            Webhook(secret).verify(body, dict(self.headers))
            is_signed = True
        except WebhookVerificationError:
            is_signed = False
        with name.with_suffix(".log").open("a") as log:
            log.write(
                json.dumps(
                    {"signed": is_signed, "mode": mode, "body": json.loads(body), **self.headers}
                )
                + "\n"
            )
        if mode == "hang":
            time.sleep(600)
        self.send_response(200 if mode == "endless" else int(mode))
        self.send_header("location", "/elsewhere")
        self.send_header("content-length", 2**50 if mode == "endless" else 0)
        self.end_headers()
        while mode == "endless":
            self.wfile.write(b"x" * 1000)

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 1024

    def handle_error(self, *details):
        if not isinstance(sys.exc_info()[1], OSError):
            super().handle_error(*details)


server = Server(("127.0.0.1", int(port)), Handler)
if certificate:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.maximum_version = ssl.TLSVersion.TLSv1_2
    tls.load_cert_chain(*certificate)
    server.socket = tls.wrap_socket(server.socket, server_side=True)
server.serve_forever()
