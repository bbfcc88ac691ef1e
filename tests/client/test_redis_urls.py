"""`database_url` and `retinue proxy-url`: the Redis URL of one database."""

import pytest
import redis

from retinue import LocalCluster, database_url
from retinue.cli import main
from retinue.errors import BadRequest, SettingsError


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("redis://host", "redis://host/15"),
        ("redis://host:6390/", "redis://host:6390/15"),
        ("redis://:token@[::1]:6390/10", "redis://:token@[::1]:6390/15"),
        (
            "rediss://0.host/0?ssl_ca_certs=/0/a%20b&db=2&protocol=3",
            "rediss://0.host/15?ssl_ca_certs=/0/a%20b&protocol=3",
        ),
        ("redis://host?db=2", "redis://host/15"),
    ],
)
def test_only_the_database_changes(url, expected):
    assert database_url(url, 15) == expected


def test_a_bad_number_or_url_is_refused_without_showing_the_token():
    for db in (-1, 16):
        with pytest.raises(SettingsError, match=f"no database {db}: .* 0 to 15"):
            database_url("redis://host/0", db)
    for db in (1.5, "cache", None, True):
        with pytest.raises(BadRequest, match="db must be a whole number"):
            database_url("redis://host/0", db)
    for url in ("retinue://secret@host", "redis://:secret@host/0/1", "host:6390", "", None):
        with pytest.raises(SettingsError, match="needs a URL like") as refused:
            database_url(url, 1)
        assert "secret" not in str(refused.value)


def test_the_urls_reach_their_database_with_tls_and_a_token(tmp_path, capsys):
    def run(*options):
        return main(["proxy-url", "--data-dir", str(tmp_path), *options]), *capsys.readouterr()

    def assert_no_proxy():
        code, printed, error = run()
        assert (code, printed, "retinue start" in error) == (1, "", True)

    assert_no_proxy()
    with LocalCluster(1, directory=tmp_path, tls=True, require_token=True) as cluster:
        assert_no_proxy()
        for count, url in enumerate((cluster.redis_url, cluster.proxy_url), start=1):
            with redis.from_url(database_url(url, 3)) as client:
                assert client.incr("visits") == count
        assert (cluster.client(db=3).get("visits").value, cluster.client().get("visits")) == ("2", None)

        code, printed, note = run("--db", "3")
        assert (code, "password" in note, cluster.token in printed + note) == (0, True, False)
        with redis.from_url(printed.strip(), password=cluster.token) as client:
            assert client.get("visits") == b"2"
        assert f"{run()[1].strip()}/3\n" == printed
        assert run("--db", "0")[1].endswith("/0\n")
        code, printed, error = run("--db", "16")
        assert (code, printed, "0 to 15" in error) == (2, "", True)
