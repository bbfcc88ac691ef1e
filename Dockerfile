# One node. Dependencies are pinned by hash, and installed in a separate stage to keep build files out of the image.
FROM python:3.12-slim AS packages
COPY requirements.txt /build/
RUN python -m venv --without-pip /opt/retinue \
    && python -m pip --python /opt/retinue/bin/python install \
        --no-cache-dir --require-hashes --only-binary :all: -r /build/requirements.txt
COPY src/retinue /opt/retinue/src/retinue
RUN /opt/retinue/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))' >/build/site-packages \
    && echo /opt/retinue/src >"$(cat /build/site-packages)/retinue.pth" \
    && printf '#!/opt/retinue/bin/python\nimport sys\nfrom retinue.cli import main\n\nsys.exit(main())\n' \
        >/opt/retinue/bin/retinue \
    && chmod 755 /opt/retinue/bin/retinue \
    && chmod -R a+rX /opt/retinue

FROM python:3.12-slim
# A named volume inherits the owner and mode of its mount point.
RUN groupadd --system --gid 10001 retinue \
    && useradd --system --uid 10001 --gid retinue --no-create-home --shell /usr/sbin/nologin retinue \
    && install -d -o retinue -g retinue -m 0700 /data
COPY --from=packages /opt/retinue /opt/retinue
ENV PATH=/opt/retinue/bin:$PATH
# The base image has no bytecode and a node cannot cache it. Compile now, or compiling would dominate its start time.
RUN python -c 'import socket, retinue.cli, retinue.server, retinue.cli.role'
ENV PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    RETINUE_IN_IMAGE=1 \
    PORT=8000 \
    DATA_DIR=/data
USER retinue
WORKDIR /data
VOLUME /data
STOPSIGNAL SIGTERM
# This runs every second in every container, so it imports only modules written in C. The engine records the output.
# A node in a long step does not respond, so a silent one is unhealthy only after ten timeouts: over three minutes.
HEALTHCHECK --interval=1s --timeout=20s --retries=10 --start-period=30s CMD ["python", "-I", "-S", "-c", "\
import _socket, posix, sys\n\
node = _socket.socket()\n\
node.settimeout(19)\n\
node.connect(('127.0.0.1', int(posix.environ[b'PORT'])))\n\
node.sendall(b'GET /health HTTP/1.0\\r\\n\\r\\n')\n\
response = b''.join(iter(lambda: node.recv(65536), b''))\n\
print(response.partition(b'\\r\\n\\r\\n')[2].decode())\n\
sys.exit(response.split()[1] != b'200')\n"]
ENTRYPOINT ["retinue"]
CMD ["serve"]
