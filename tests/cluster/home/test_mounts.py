"""Secrets and volumes as containers mount them: `retinue secrets`, a client's token file, and files of root."""

import json
import os
import ssl
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from retinue import cli, tokens
from retinue.cluster.home.files import Home, Identity, image_home
from retinue.errors import EXIT_USAGE, DataDirError, SettingsError
from retinue.plumbing.files import entries
from retinue.plumbing.tls.certificates import Authority
from retinue.tokens import Role

USER = 54321


@pytest.fixture
def directory(tmp_path):
    return tmp_path / "secrets"


@pytest.fixture
def create(directory, capsys):
    def run(*clients):
        assert cli.main(["secrets", str(directory), *clients, "--json"]) == 0
        return json.loads(capsys.readouterr().out)["created"]

    return run


@pytest.fixture
def volume():
    """A directory of root that other users can reach."""
    if os.geteuid():
        pytest.skip("needs root")
    with tempfile.TemporaryDirectory() as name:
        os.chown(name, 0, USER)
        yield Path(name)


@contextmanager
def as_user():
    os.setegid(USER)
    os.seteuid(USER)
    try:
        yield
    finally:
        os.seteuid(0)
        os.setegid(0)


def contents(directory):
    return {file.name: file.read_bytes() for file in directory.iterdir()}


# --- retinue secrets ---


def test_a_repeat_only_adds_what_is_missing(directory, create):
    assert create("app=write") == ["peer-secret", "tokens", "ca.pem", "app.token"]
    before = contents(directory)
    assert create("app=write") == create() == []
    assert contents(directory) == before
    assert create("app=write", "proxy=read") == ["proxy.token"]
    after, known = contents(directory), tokens.TokenFile(directory / "tokens")
    assert [name for name in before if before[name] != after[name]] == ["tokens"]
    assert [known.role_of(after[name].strip()) for name in ("app.token", "proxy.token")] == [Role.WRITE, Role.READ]
    assert directory.stat().st_mode & 0o777 == 0o700
    assert {file.stat().st_mode & 0o777 for file in entries(directory)} == {0o644}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_deleted_token_is_revoked_in_the_file_that_nodes_have_mounted(directory, create, tmp_path, encoding):
    create("app2=read", "app=write")
    hashes, mounted = directory / "tokens", tmp_path / "mounted"
    hashes.write_text(f"# café\n{hashes.read_text()}", encoding, newline="\r\n")
    mounted.hardlink_to(hashes)
    before, known = contents(directory), tokens.TokenFile(mounted, 0)
    (directory / "app.token").unlink()
    assert create("app=admin") == ["app.token"]
    asked = before["app.token"], before["app2.token"], contents(directory)["app.token"]
    assert [known.role_of(token.strip()) for token in asked] == [None, Role.READ, Role.ADMIN]


def test_a_new_peer_secret_gets_its_ca(directory, create):
    create("app=write")
    (directory / "peer-secret").unlink()
    assert create("app=write") == ["peer-secret", "ca.pem"]
    assert (directory / "ca.pem").read_text() == Authority(tokens.read_secret(directory / "peer-secret")).pem


@pytest.mark.parametrize("foreign", [ssl.DER_cert_to_PEM_cert(b"of a company"), "a private key\n"])
def test_a_file_that_is_no_ca_of_a_cluster_is_not_replaced(directory, create, capsys, foreign):
    create()
    (directory / "ca.pem").write_text(foreign)
    assert cli.main(["secrets", str(directory)]) == EXIT_USAGE
    assert "not the CA of a cluster" in capsys.readouterr().err
    assert (directory / "ca.pem").read_text() == foreign


@pytest.mark.parametrize("change", ["revoked", "another role"])
def test_a_repeat_grants_nothing_to_an_existing_token(directory, create, capsys, change):
    create("app=write")
    if change == "revoked":
        (directory / "tokens").write_text("")
    before = contents(directory)
    assert cli.main(["secrets", str(directory), "app=write" if change == "revoked" else "app=admin"]) == EXIT_USAGE
    assert "delete app.token" in capsys.readouterr().err
    assert contents(directory) == before


@pytest.mark.parametrize("clients", ["app", "app=root", "../app=read", "=read", "app=read app=write"])
def test_bad_clients_create_nothing(directory, clients):
    assert cli.main(["secrets", str(directory), *clients.split()]) == EXIT_USAGE
    assert not directory.exists()


def test_an_open_directory_is_closed_only_if_it_is_empty(directory, create, capsys):
    directory.mkdir()
    directory.chmod(0o755)
    create()
    assert directory.stat().st_mode & 0o777 == 0o700
    directory.chmod(0o750)
    assert cli.main(["secrets", str(directory), "app=read"]) == EXIT_USAGE
    assert "chmod 700" in capsys.readouterr().err
    assert not (directory / "app.token").exists()


def test_root_leaves_the_secrets_to_the_owner_of_the_place(volume):
    os.chown(volume, USER, USER)
    assert cli.main(["secrets", str(volume / "secrets"), "app=read"]) == 0
    assert {(each.stat().st_uid, each.stat().st_gid) for each in volume.rglob("*")} == {(USER, USER)}
    assert (os.geteuid(), os.getegid()) == (0, 0)


# --- a client's token ---


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_token_comes_from_its_file_unless_the_variable_has_one(tmp_path, monkeypatch, encoding):
    (tmp_path / "token").write_text("from-file\r\n", encoding)
    monkeypatch.setenv(tokens.CLIENT_FILE_VARIABLE, str(tmp_path / "token"))
    assert tokens.from_environment() == "from-file"
    monkeypatch.setenv("RETINUE_TOKEN", "given")
    assert tokens.from_environment() == "given"


@pytest.mark.parametrize("content", ["", "read hidden\n", "hidden\nhidden\n", "hiddené", None])
def test_a_file_without_one_token_is_an_error_that_shows_none(tmp_path, monkeypatch, content):
    file = tmp_path / ("hidden" if content is None else "token")
    if content is not None:
        file.write_text(content)
    monkeypatch.setenv(tokens.CLIENT_FILE_VARIABLE, str(file))
    with pytest.raises(SettingsError, match=tokens.CLIENT_FILE_VARIABLE) as refused:
        tokens.from_environment()
    assert "hidden" not in refused.value.detail


# --- files and volumes of root ---


@pytest.mark.parametrize("mode", [0o644, 0o444, 0o440, 0o400])
def test_secrets_of_root_work_if_they_can_be_read(volume, mode):
    volume.chmod(0o755)
    token = tokens.create(volume / "tokens", "read")
    tokens.create_secret(volume / "secret")
    for file in volume.iterdir():
        os.chown(file, 0, USER)
        file.chmod(mode)
    with as_user():
        if mode == 0o400:
            for read, name in (tokens.load, "tokens"), (tokens.read_secret, "secret"):
                with pytest.raises(SettingsError, match=f"Let user {USER} or group {USER} read it"):
                    read(volume / name)
        else:
            assert tokens.role_of(tokens.load(volume / "tokens"), token) is Role.READ
            assert tokens.read_secret(volume / "secret")


def test_a_home_may_be_a_volume_of_root_unless_everybody_can_write_to_it(volume):
    home = Home(volume)
    volume.chmod(0o777)
    with as_user(), pytest.raises(DataDirError, match=f"--home {volume}/node"), home.creating():
        pass
    volume.chmod(0o2775)
    with as_user(), home.creating():
        home.write_identity(Identity("a", "a", 8000, "a"))
    assert [(file, file.stat().st_mode & 0o777) for file in entries(volume)] == [(home.identity_file, 0o600)]


@pytest.mark.parametrize("place", [".", "node"])
def test_the_image_serves_a_home_unless_another_node_is_configured_or_has_data(tmp_path, monkeypatch, place):
    home = Home(tmp_path / place)
    image = {"RETINUE_IN_IMAGE": "1", "PORT": "8000", "DATA_DIR": str(tmp_path)}
    for name, value in (image | ({"RETINUE_HOME": str(home.path)} if place == "node" else {})).items():
        monkeypatch.setenv(name, value)
    assert image_home() is None
    with home.creating():
        home.write_identity(Identity("a", "a", 8000, "a"))
    assert image_home() == home
    monkeypatch.setenv("ROLE", "leader")
    assert image_home() is None
    monkeypatch.delenv("ROLE")
    (tmp_path / "retinue.db").touch()
    assert image_home() is None
