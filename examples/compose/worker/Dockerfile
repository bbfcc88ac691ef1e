FROM python:3.15-slim
RUN pip install --no-cache-dir 'celery[redis]==5.7.0'
WORKDIR /app
COPY --chown=nobody tasks.py .
USER nobody
CMD ["celery", "--app", "tasks", "worker", "--loglevel", "info"]
