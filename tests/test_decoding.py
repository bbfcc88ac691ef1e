"""Threads may decode a struct for the first time at once. Before 0.23, msgspec can crash the process then."""

import subprocess
import sys

from retinue.cluster.local import state

# Whenever the first thread resolves an annotation, a second one reads the file.
TWO_READERS = """
import pathlib, sys, threading
from retinue.cluster.local import state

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
