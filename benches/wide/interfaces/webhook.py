"""An endpoint to which the nodes send jobs. It counts as the client."""

from base64 import b64encode
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Event, Thread

from quipu.v1.group_pb2 import GROUP_MODE_QUEUE, CreateGroupRequest, Webhook
from quipu.v1.log_pb2 import LOG_BOUNDARY_EARLIEST
from trial import Trial

SECRET = "whsec_" + b64encode(bytes(range(33))).decode()


def serve_webhook(trial: Trial) -> int:
    offsets: set[str] = set()
    finished = Event()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["content-length"]))
            self.send_response_only(204)
            self.end_headers()
            offsets.add(self.headers["quipu-offset"])
            if len(offsets) == trial.expected:
                finished.set()

    class Server(ThreadingHTTPServer):
        request_queue_size = 64

    with Server(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=[0.1], daemon=True).start()
        webhook = Webhook(url=f"http://127.0.0.1:{server.server_port}", secrets=[SECRET])
        queue = CreateGroupRequest(name=trial.name, mode=GROUP_MODE_QUEUE, webhook=webhook)
        queue.topics.append(trial.name)
        queue.start.boundary = LOG_BOUNDARY_EARLIEST
        try:
            # Delivery begins as soon as the queue exists, so its creation is timed too.
            with trial.timed():
                trial.admin.call(queue)
                finished.wait()
        finally:
            server.shutdown()
    return len(offsets)
