"""Threads may decode a struct for the first time at once. Without `decodable`, msgspec can crash the process then."""

import ast
import re
import subprocess
import sys
from pathlib import Path

from retinue.cluster import state

SOURCE = Path(__file__).parents[1] / "src/retinue"
PACKAGES_WITH_THREADS = ("backup", "cli", "client", "cluster", "embedded", "home", "storage", "tls")

# Whenever the first thread resolves an annotation, a second one reads the file.
TWO_READERS = """
import pathlib, sys, threading
from retinue.cluster import state

def read():
    sys.stdout.write(f"{state.read(pathlib.Path(sys.argv[1])).nodes[0].port} ")  # The two writes of print could mix.

def switch(frame, event, argument):
    if event == "call" and frame.f_code.co_name == "get_class_annotations" and "NodeRecord" in str(frame.f_locals):
        thread = threading.Thread(target=read)
        thread.start()
        thread.join(1)

sys.setprofile(switch)
read()
"""


def test_two_threads_read_the_state_of_a_cluster(tmp_path):
    state.write(tmp_path, state.ClusterState({}, [state.NodeRecord("leader", 8000)]))
    done = subprocess.run([sys.executable, "-c", TWO_READERS, tmp_path], capture_output=True, text=True, check=False)
    assert (done.returncode, set(done.stdout.split())) == (0, {"8000"}), done.stderr


def test_packages_with_threads_prepare_their_schemas():
    found = []
    for file in (file for package in PACKAGES_WITH_THREADS for file in (SOURCE / package).rglob("*.py")):
        for call in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if isinstance(call, ast.Call) and re.fullmatch(r"msgspec[\w.]+(decode|convert)", ast.unparse(call.func)):
                schemas = [*call.args[1:], *(keyword.value for keyword in call.keywords if keyword.arg == "type")]
                found += [f"{file.name}: {ast.unparse(schema)}" for schema in schemas]
    assert found
    assert [schema for schema in found if ": decodable(" not in schema] == []
