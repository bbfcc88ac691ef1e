"""A program that uses the Python client of any release: `python client_load.py URLS PREFIX`.

It writes numbered keys to database 3 until its input ends, and reads each back. Then it prints its release and the
number of keys, all of which were acknowledged.
"""

import select
import sys

import retinue

DATABASE = 3


def main(urls, prefix):
    count = 0
    with retinue.Client(urls, db=DATABASE, timeout_s=60) as client:
        while not select.select([sys.stdin], [], [], 0.01)[0]:
            client.put(f"{prefix}/{count:06}", count, if_absent=True, ttl=3600)
            assert client.get(f"{prefix}/{count:06}").value == count
            count += 1
    print(retinue.__version__, count)


if __name__ == "__main__":
    main(*sys.argv[1:])
