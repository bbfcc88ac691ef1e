"""The derived CA, renewal, replaced secrets, the operator's certificate, and the settings."""

import shutil
import ssl
import subprocess
import sys
import time
from pathlib import Path

import pytest
from cryptography.hazmat.backends.openssl import backend
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from retinue import Client
from retinue.client.blocking import call
from retinue.errors import SettingsError
from retinue.plumbing.settings import Settings
from retinue.plumbing.tls.credentials import Credentials
from retinue.plumbing.tls.identity import ca_hash
from tests.certificates import write_self_signed
from tests.plumbing.tls.encrypted import CA, OTHER_CA, OTHER_SECRET, SECRET, secure, settings_in, wait_for_leader

DAY_S = 86_400


def test_the_ca_of_a_secret_never_changes():
    assert ca_hash(CA) == "ff988959f9b20b1f693fa237122b762feb464800cd7f206e1cba93ef9f0d166a"


def test_an_openssl_without_deterministic_signatures_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(type(backend), "ecdsa_deterministic_supported", lambda _: False)
    with pytest.raises(SettingsError, match=r"OpenSSL before 3\.2.*pip install"):
        Credentials(SECRET, settings_in(tmp_path))


def test_the_certificate_has_every_name_of_the_node(start):
    served = start(allowed_hosts="kv.example", advertise_url="https://192.0.2.7:8443", peer_host="a.example")
    for name in ("kv.example", "192.0.2.7", "a.example", "localhost", "::1"):
        secure(served.http.port, name=name).close()
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        secure(served.http.port, name="other.example")


@pytest.mark.parametrize("days", [1, 400, -30])
def test_the_certificate_is_renewed_after_a_day_or_a_clock_step(tmp_path, days):
    now_s = [float(int(time.time()))]
    credentials = Credentials(SECRET, settings_in(tmp_path), lambda: now_s[0])
    first = credentials.for_clients()
    now_s[0] += DAY_S - 1
    assert credentials.for_clients() is first
    now_s[0] += (days - 1) * DAY_S + 1
    assert credentials.for_clients() is not first
    assert credentials.expiry_s == now_s[0] + 90 * DAY_S


def test_a_replaced_secret_reaches_the_ports_and_pinned_clients(host, start):
    served = wait_for_leader(start())
    url, hashes = served.http.url, f"{ca_hash(CA)},{ca_hash(OTHER_CA)}"

    async def replace(*secrets):
        served.node.credentials.replace(secrets[0], secrets[1:])
        for connection in list(served.http.connections):
            connection.transport.abort()

    with Client(url, ca=hashes) as client:
        client.put("color", "blue")
        host.run(replace(SECRET, OTHER_SECRET))
        assert call(url, "GET", "/ca.pem", ca=CA).body.decode() == CA + OTHER_CA
        host.run(replace(OTHER_SECRET))
        assert client.get("color").value == "blue"
    for port in (served.http.port, served.resp.port):
        secure(port, OTHER_CA).close()
        with pytest.raises(ssl.SSLCertVerificationError):
            secure(port)


def test_the_operators_certificate_is_for_clients_and_is_reloaded(start, certificate, tmp_path, caplog):
    cert, key = (shutil.copy(certificate[0].with_name(name), tmp_path) for name in ("certificate.pem", "key.pem"))
    served, first = wait_for_leader(start(tls_cert_file=cert, tls_key_file=key)), certificate[0].read_text()
    with Client(served.http.url, ca=certificate[0]) as client:
        client.put("color", "blue")
    with Client(served.http.url, ca=ca_hash(CA)) as client:
        assert client.get("color").value == "blue"
    assert served.node.credentials.expiry_s < time.time() + 3 * DAY_S
    with pytest.raises(ssl.SSLCertVerificationError):
        secure(served.node.settings.peer_port, first)

    write_self_signed(Ed25519PrivateKey.generate(), Path(cert), tmp_path / "new.key")
    for _ in range(2):
        call(served.http.url, "GET", "/ping", ca=first)
    assert caplog.text.count("The previous certificate stays in use") == 1
    with pytest.raises(SettingsError, match="give the key of that certificate"):
        Credentials(SECRET, served.node.settings)
    (tmp_path / "new.key").replace(key)
    call(served.http.url, "GET", "/ping", ca=cert)


def test_the_expiry_is_a_metric(encrypted):
    assert 89 * DAY_S < encrypted.http.registry.get_sample_value("retinue_certificate_expiry_seconds") <= 90 * DAY_S


def test_urls_have_https(tmp_path, encrypted):
    settings = settings_in(tmp_path, port=8000, followers="b:8001,http://c:8002")
    assert (settings.advertise_url, *settings.followers) == (
        "https://127.0.0.1:8000",
        "https://b:8001",
        "https://c:8002",
    )
    assert encrypted.http.url.startswith("https://")


def test_incomplete_settings_are_refused(tmp_path):
    with pytest.raises(SettingsError, match="tls needs peer_secret_file"):
        Settings(tls=True)
    with pytest.raises(SettingsError, match="needs tls_key_file and tls=true"):
        settings_in(tmp_path, tls_cert_file="a.pem")
    with pytest.raises(SettingsError, match=r"tls_cert_file=.*a\.pem cannot be read"):
        Credentials(SECRET, settings_in(tmp_path, tls_cert_file=tmp_path / "a.pem", tls_key_file=tmp_path / "b.pem"))


def test_the_code_for_certificates_is_imported_only_for_tls():
    program = "import sys, retinue.server.process, retinue.cli; sys.exit('cryptography.x509' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
