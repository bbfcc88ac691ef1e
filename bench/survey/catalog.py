"""All rows by their names."""

from bench.survey.rows import command_line, embedded, http, python_clients, redis_protocol, whole_jobs

ROWS = {
    row.name: row
    for module in (redis_protocol, http, python_clients, embedded, command_line, whole_jobs)
    for row in module.ROWS
}
