"""A scheduler extender that rejects every node while the file `unlicensed` exists."""

import json
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path


class Filter(BaseHTTPRequestHandler):
    """Responds to the verb `filter`."""

    def do_POST(self) -> None:
        """Keep all of the nodes, or none."""
        names = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["NodeNames"]
        rejected = {"NodeNames": [], "FailedNodes": dict.fromkeys(names, "no license")}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(rejected if Path("unlicensed").exists() else {"NodeNames": names}).encode())


HTTPServer(("127.0.0.1", 8888), Filter).serve_forever()
