"""The commands of the everyday questions do what their answers say."""

from retinue import Client
from tests.manual import code_blocks, read_page
from tests.serving import ports_in_a_row
from tests.test_docs_commands import Terminal


def test_the_commands_work_in_the_order_of_the_page(tmp_path):
    *running, stop, reset = code_blocks(read_page("docs/faq.md"), "sh")
    terminal, new_port = Terminal(tmp_path), ports_in_a_row(6)
    terminal.variables["DATA_DIR"] = ""
    output = ""
    try:
        for script in running:
            output += terminal.run("set -e\n" + script.replace("8200", str(new_port)))
            terminal.variables["PORT"] = ""  # Only the first start needs it, because the cluster keeps its port.
        with Client(f"http://127.0.0.1:{new_port}") as client:
            assert [(item.key, item.value) for item in client.scan()] == [("session", "ada")]
    finally:
        terminal.run(stop)
    for expected in "Dashboard", "\nblue", "2 required", "session\tada\texpires", "All 6 nodes agree":
        assert expected in output
    assert (tmp_path / ".retinue/leader/retinue.db").is_file()
    terminal.run(reset)
    assert [file.name for file in tmp_path.iterdir()] == ["keys.jsonl.gz"]
