"""One process of the floor, which is the least that Python and SQLite can do for a replicated commit.

    python floor.py DATABASE PORT [PORT_OF_A_FOLLOWER ...]

It serves one connection, and parses nothing. The leader passes each request on, inserts it, and replies once one
follower has inserted it too. A follower acknowledges a request with one byte.
"""

import select
import socket
import sqlite3
import sys

HOST = "127.0.0.1"
READ_BYTES = 65_536


def serve(database: str, port: str, *follower_ports: str) -> None:
    """Serve until the connection ends. The followers must listen already."""
    db = sqlite3.connect(database, isolation_level=None)
    db.executescript("PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL; CREATE TABLE log(request)")
    acknowledged = {socket.create_connection((HOST, int(each))): 0 for each in follower_ports}
    client, _ = socket.create_server((HOST, int(port))).accept()
    for connection in (client, *acknowledged):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    count = 0
    while request := client.recv(READ_BYTES):
        count += 1
        for follower in acknowledged:
            follower.sendall(request)
        db.execute("INSERT INTO log VALUES (?)", (request,))
        while acknowledged and max(acknowledged.values()) < count:
            readable, _, _ = select.select(acknowledged, [], [])
            for follower in readable:
                acknowledged[follower] += len(follower.recv(READ_BYTES))
        # The slower follower may have read several requests at once.
        client.sendall(b":1\r\n" if acknowledged else b"." * request.count(b"HSET"))


if __name__ == "__main__":
    serve(*sys.argv[1:])
