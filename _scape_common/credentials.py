"""Keeps the secret by which one user's processes know each other, and makes certificates for TLS."""

import contextlib
import datetime
import os
import secrets
import shlex
import tempfile
from pathlib import Path

VARIABLE = "SCAPE_SECRET"
MAKE_SECRET = 'python -c "import secrets; print(secrets.token_urlsafe())"'
IDENTITY = "spiffe://scape-gasloc/"  # in place of a host's name, which need not resolve
_SHORTEST = 20  # whoever overhears a handshake can try guesses


def config_folder() -> Path:
    """Returns the folder for this user's secret and consents."""
    return Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")) / "scape-gasloc"


def read_private(file: Path) -> bytes:
    """Reads a file, and raises ValueError if its group or all users may read it."""
    if file.stat().st_mode & 0o044:
        raise ValueError(
            f"other users may read the secret in {file}. Run: chmod 600 {shlex.quote(str(file))}"
        )
    return file.read_bytes()


def user_secret() -> str:
    """Returns the secret in this user's home folder, which is made on first use."""
    file = config_folder() / "secret"
    try:
        if not file.exists():
            _create_secret(file)
        return _require_long(read_private(file).decode().strip(), file)
    except OSError as error:
        raise ValueError(
            f"no secret can be kept in {file}: {error.strerror}. Set XDG_CONFIG_HOME to a folder that you can write, or "
            f"give all processes the same {VARIABLE}, or all members of a swarm a password."
        ) from error


def run_secret() -> str:
    """Returns the value of SCAPE_SECRET, or else this user's secret."""
    given = os.environ.get(VARIABLE, "").strip()
    return _require_long(given, VARIABLE) if given else user_secret()


def _require_long(secret: str, source: object) -> str:
    if len(secret) < _SHORTEST:
        raise ValueError(f"{source} must have at least {_SHORTEST} characters. Make one by {MAKE_SECRET}.")
    return secret


def _create_secret(file: Path) -> None:
    file.parent.mkdir(0o700, parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=file.parent) as draft:
        print(secrets.token_urlsafe(), file=draft, flush=True)
        # Of processes that start together, one wins, and nobody sees half a file.
        with contextlib.suppress(FileExistsError):
            os.link(draft.name, file)


def make_certificate(seed: bytes) -> str:
    """Returns a private key and its self-signed certificate in PEM. Those of one secret seed trust each other."""
    try:
        from cryptography import x509
        from cryptography.hazmat.primitives import hashes, serialization
        from cryptography.hazmat.primitives.asymmetric import ec
    except ImportError as error:
        raise ValueError(
            "connections need the package cryptography. Run: pip install cryptography"
        ) from error
    curve = ec.SECP256R1()
    key = ec.derive_private_key(int.from_bytes(seed) % (curve.group_order - 1) + 1, curve)
    name = x509.Name.from_rfc4514_string("CN=scape-gasloc")
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(datetime.datetime(1970, 1, 1))  # the hosts' clocks may differ
        .not_valid_after(datetime.datetime(9999, 1, 1))
        .add_extension(
            x509.SubjectAlternativeName([x509.UniformResourceIdentifier(IDENTITY)]), critical=False
        )
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return (private + certificate.public_bytes(pem)).decode()
