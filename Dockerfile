# One node. Dependencies are pinned by hash, and installed in a separate stage to keep build files out of the image.
FROM python:3.15-slim AS packages
COPY requirements/runtime.txt requirements/swagger-ui.txt /build/
# Some wheels include the sources of their compiled modules, which take over 15 MB.
RUN python -m venv --without-pip /opt/retinue \
    && python -m pip --python /opt/retinue/bin/python install \
        --no-cache-dir --require-hashes --only-binary :all: -r /build/runtime.txt \
    && find /opt/retinue -type f -regex '.*[.]\(c\|pyx\|pxd\|pxi\)' -delete
# Swagger UI for /docs, without the Flask that its package requires.
RUN python -m pip install --root-user-action=ignore --no-cache-dir --no-deps --require-hashes --only-binary :all: \
        --target /opt/retinue/src/retinue_assets -r /build/swagger-ui.txt
COPY src/retinue /opt/retinue/src/retinue
RUN /opt/retinue/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))' >/build/site-packages \
    && echo /opt/retinue/src >"$(cat /build/site-packages)/retinue.pth" \
    && printf '#!/opt/retinue/bin/python\nimport sys\nfrom retinue.__main__ import run\n\nsys.exit(run())\n' \
        >/opt/retinue/bin/retinue \
    && chmod 755 /opt/retinue/bin/retinue \
    && chmod -R a+rX /opt/retinue

FROM python:3.15-slim
# A named volume inherits the owner and mode of its mount point.
RUN groupadd --system --gid 10001 retinue \
    && useradd --system --uid 10001 --gid retinue --no-create-home --shell /usr/sbin/nologin retinue \
    && install -d -o retinue -g retinue -m 0700 /data
COPY --from=packages /opt/retinue /opt/retinue
ENV PATH=/opt/retinue/bin:$PATH
# The base image has no bytecode and a node cannot cache it. Compile now, or compiling would dominate its start time.
RUN python -c 'import retinue.__main__, retinue.cli.role, retinue.server.process; retinue.cli.build_parser()'
# Each container has its own /dev/shm, which is writable beside a read-only root, and empty at each start.
ENV PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    RETINUE_IN_IMAGE=1 \
    RETINUE_ADDRESS_FILE=/dev/shm/retinue-address \
    PORT=8000 \
    DATA_DIR=/data
USER retinue
WORKDIR /data
VOLUME /data
STOPSIGNAL SIGTERM
# The check must cost less than an idle node, so it imports only modules written in C. It tries PORT on loopback, then
# the address in RETINUE_ADDRESS_FILE, which the node writes. It sends no secret, and so verifies no certificate.
# A node in a long step does not respond, so a silent one is unhealthy only after three timeouts: over three minutes.
# There is no --start-interval, which engines before 25 refuse.
HEALTHCHECK --interval=10s --timeout=60s --retries=3 --start-period=30s CMD ["python", "-I", "-S", "-c", "\
import _socket, posix, sys\n\
class Socket(_socket.socket): pass\n\
def connect():\n\
    node = Socket()\n\
    node.settimeout(59)\n\
    if not node.connect_ex(('127.0.0.1', int(posix.environ[b'PORT']))):\n\
        return node\n\
    try:\n\
        url = open(posix.environ.get(b'RETINUE_ADDRESS_FILE', b''), 'rb').read()\n\
        host, _, port = url.partition(b'//')[2].rpartition(b':')\n\
        family, *_, address = _socket.getaddrinfo(host.strip(b'[]'), port)[0]\n\
        node = Socket(family)\n\
        node.settimeout(59)\n\
        node.connect(address)\n\
        return node\n\
    except OSError:\n\
        sys.exit('No node accepts connections in this container.')\n\
def ask(send, receive):\n\
    send(b'GET /health HTTP/1.0\\r\\n\\r\\n')\n\
    return b''.join(iter(lambda: receive(65536), b''))\n\
node = connect()\n\
response = ask(node.sendall, node.recv)\n\
if b'This port uses TLS' in response:\n\
    import _ssl\n\
    node = connect()\n\
    tls = _ssl._SSLContext(_ssl.PROTOCOL_TLS_CLIENT)\n\
    tls.check_hostname, tls.verify_mode = False, _ssl.CERT_NONE\n\
    tls = tls._wrap_socket(node, False)\n\
    tls.do_handshake()\n\
    response = ask(tls.write, tls.read)\n\
print(response.partition(b'\\r\\n\\r\\n')[2].decode())\n\
sys.exit(response.split()[1:2] != [b'200'])\n"]
ENTRYPOINT ["retinue"]
CMD ["serve"]
