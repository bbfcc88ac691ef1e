"""Third-party clients and proxies. Each client takes steps, and yields the status and the text of each response."""

import asyncio
import contextlib
import io
import itertools
import json
import os
import shutil
import socket
import ssl
import subprocess

import pytest

from retinue.plumbing.ports import free_ports
from tests.client.test_proxy import is_listening
from tests.waiting import until, wait_until

TIMEOUT_S = 60
PART_BYTES = 50_000

FETCH = """async ([url, step]) => {
  const { method, headers } = step;
  const body = step.is_chunked ? new Blob([step.body]).stream() : step.body;
  const response = await fetch(url + step.path, { method, headers, body, duplex: "half" });
  let text = "";
  for await (const part of response.body?.pipeThrough(new TextDecoderStream()) ?? []) {
    text += part;
    if (step.until && text.includes(step.until)) break;
  }
  return [response.status, text];
}"""
"""One step in JavaScript, for Node.js and for a browser."""

_NODE = f"""import {{ createInterface }} from "node:readline";
for await (const line of createInterface(process.stdin)) console.log(JSON.stringify(await ({FETCH})(JSON.parse(line))));
"""


def _program(name):
    found = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    return found or pytest.skip(f"needs {name}")


@contextlib.contextmanager
def _running(command, **options):
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def _content(step):
    """The body as bytes, or as an iterator, which clients send in chunks."""
    data = step.body and step.body.encode()
    return (data[at : at + PART_BYTES] for at in range(0, len(data), PART_BYTES)) if step.is_chunked else data


def _text(step, parts):
    text = b""
    for part in parts:
        text += part
        if step.until and step.until.encode() in text:
            break
    return text.decode()


def with_requests(url, steps, ca_file):
    with pytest.importorskip("requests").Session() as session:
        session.trust_env = False  # It would use the machine's proxy.
        for step in steps:
            options = {"headers": step.headers, "verify": ca_file, "stream": True, "timeout": TIMEOUT_S}
            with session.request(step.method, url + step.path, data=_content(step), **options) as response:
                text = _text(step, response.iter_content(None))
            yield response.status_code, text


def with_httpx(url, steps, ca_file):
    context = ssl.create_default_context(cafile=ca_file)
    with pytest.importorskip("httpx").Client(verify=context, trust_env=False, timeout=TIMEOUT_S) as client:
        for step in steps:
            with client.stream(step.method, url + step.path, content=_content(step), headers=step.headers) as response:
                text = _text(step, response.iter_bytes())
            yield response.status_code, text


def with_aiohttp(url, steps, ca_file):
    aiohttp, context = pytest.importorskip("aiohttp"), ssl.create_default_context(cafile=ca_file)

    sockets = []

    def new_socket(address):
        sockets.append(socket.socket(*address[:3]))
        return sockets[-1]

    async def connect():
        return aiohttp.ClientSession(url, connector=aiohttp.TCPConnector(ssl=context, socket_factory=new_socket))

    async def parts(step):
        for part in _content(step):
            yield part

    async def send(step):
        data = parts(step) if step.is_chunked else step.body and io.BytesIO(_content(step))
        async with session.request(step.method, step.path, data=data, headers=step.headers) as response:
            text = await (response.content.readuntil(step.until.encode()) if step.until else response.read())
            return response.status, text.decode()

    with asyncio.Runner() as runner:
        session = runner.run(connect())
        try:
            for step in steps:
                yield runner.run(send(step))
        finally:
            runner.run(session.close())
            # That does not wait for the TLS shutdown of connections that aiohttp has closed before.
            runner.run(until(lambda: all(each.fileno() < 0 for each in sockets)))


def with_fetch(url, steps, ca_file):
    command, pipe = [_program("node"), "--input-type=module", "--eval", _NODE], subprocess.PIPE
    environment = {"PATH": os.environ["PATH"], "NODE_EXTRA_CA_CERTS": str(ca_file)}
    with _running(command, stdin=pipe, stdout=pipe, env=environment, encoding="utf-8") as node:
        for step in steps:
            print(json.dumps([url, step._asdict()]), file=node.stdin, flush=True)
            yield json.loads(node.stdout.readline())


def with_curl(url, steps, ca_file):
    """One process takes all steps up to an endless response, which gets its own."""
    common = ["-sS", "--noproxy", "*", "--cacert", ca_file]
    for is_endless, group in itertools.groupby(enumerate(steps), lambda pair: bool(pair[1].until)):
        runs = [(step, ca_file.with_name(f"curl-{number}")) for number, step in group]
        words = [word for step, file in runs for word in ("--next", url + step.path, *common, *_options(step, file))]
        if is_endless:
            with _running([_program("curl"), *words[1:], "--include", "--no-buffer"], stdout=subprocess.PIPE) as curl:
                text = _text(runs[0][0], curl.stdout)
            yield int(text.split()[1]), text
            continue
        lines = subprocess.check_output([_program("curl"), *words[1:]], timeout=TIMEOUT_S).splitlines()
        statuses, connects = zip(*(map(int, line.split()) for line in lines), strict=True)
        assert sum(connects[:10]) == 1, "curl has not reused its connection"
        for (step, file), status in zip(runs, statuses, strict=True):
            yield status, file.read_bytes().decode() if step.method != "HEAD" and file.exists() else ""


def _options(step, file):
    """curl's options for a step, whose response goes to `file`."""
    words = ["--head"] if step.method == "HEAD" else ["-X", step.method]
    headers = step.headers | ({"Transfer-Encoding": "chunked"} if step.is_chunked else {})
    words += [word for name, value in headers.items() for word in ("-H", f"{name}: {value}")]
    if step.body is not None:
        (sent := file.with_suffix(".sent")).write_bytes(step.body.encode())
        words += ["--data-binary", f"@{sent}"]
    return words if step.until else [*words, "-o", file, "-w", "%{http_code} %{num_connects}\n"]


_NGINX = """daemon off; master_process off; pid {folder}/pid; error_log stderr; events {{}}
http {{
    access_log off; client_max_body_size 0;
    client_body_temp_path {folder}; proxy_temp_path {folder};
    fastcgi_temp_path {folder}; uwsgi_temp_path {folder}; scgi_temp_path {folder};
    upstream localhost {{ server 127.0.0.1:{node_port}; keepalive 4; }}
    server {{
        listen 127.0.0.1:{port};
        location / {{
            proxy_pass {scheme}://localhost; proxy_next_upstream off;
            proxy_http_version 1.1; proxy_set_header Connection "";
            proxy_ssl_verify on; proxy_ssl_trusted_certificate {ca_file}; proxy_ssl_protocols TLSv1.2 TLSv1.3;
        }}
    }}
}}
"""
_HAPROXY = """global
    nbthread 1
    maxconn 100
listen retinue
    mode http
    timeout connect 60s
    timeout client 60s
    timeout server 60s
    bind 127.0.0.1:{port}
    server leader 127.0.0.1:{node_port} {tls}
"""
PROXIES = {"nginx": (["nginx", "-c"], _NGINX), "HAProxy": (["haproxy", "-db", "-f"], _HAPROXY)}


@contextlib.contextmanager
def proxy_before(name, served, ca_file):
    """The URL of a proxy. If the node has TLS, the proxy verifies it."""
    (program, *options), template = PROXIES[name]
    (port,), scheme, file = free_ports(1), served.node.settings.scheme, ca_file.with_name("proxy.conf")
    tls = f"ssl verify required ca-file {ca_file} verifyhost localhost" if scheme == "https" else ""
    places = {"port": port, "node_port": served.http.port, "folder": ca_file.parent, "ca_file": ca_file}
    file.write_text(template.format(scheme=scheme, tls=tls, **places))

    with _running([_program(program), *options, file]):
        wait_until(lambda: is_listening(port))
        yield f"http://127.0.0.1:{port}"
