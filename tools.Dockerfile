# The tools of docker-compose.yml. This image has only Swagger UI and the packages of one lock. The code comes from
# the mounted checkout, so an edit needs no new build.
FROM python:3.15-slim
# `as-owner COMMAND` runs a command as the owner of the checkout, who can then delete the files that it has written.
RUN printf '#!/bin/sh\nexec setpriv --reuid="$(stat -c %%u .)" --regid="$(stat -c %%g .)" --clear-groups "$@"\n' \
        >/usr/local/bin/as-owner \
    && chmod 755 /usr/local/bin/as-owner
# The base image has no bytecode, and the owner of the checkout cannot cache it.
RUN python -m compileall -q -x 'site-packages|/tests?/' /usr/local/lib
# Swagger UI for /docs, without the Flask that its package requires.
COPY requirements/swagger-ui.txt /
RUN python -m pip install --root-user-action=ignore --no-cache-dir --no-deps --require-hashes --only-binary :all: \
        --target /opt/retinue/retinue_assets -r /swagger-ui.txt
ARG LOCK
COPY requirements/${LOCK}.txt /lock.txt
RUN python -m pip install --root-user-action=ignore \
        --no-cache-dir --no-deps --require-hashes --only-binary :all: -r /lock.txt
ENV HOME=/tmp \
    PYTHONPATH=/checkout/src:/opt/retinue \
    PYTHONUNBUFFERED=1
WORKDIR /checkout
