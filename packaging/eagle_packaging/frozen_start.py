"""PyInstaller runtime hook: restores the host's library path and CA certificates.

The bootloader points ``LD_LIBRARY_PATH`` at the bundled libraries, which other programs (credential
helpers) must not load. The dynamic linker has already read the variable. A bootloader variable
makes a new instance of this program start from scratch.

The bundled OpenSSL looks for its configuration and for CA certificates at the build system's path.
On another host that path is missing, or may belong to any user, so it is never used. The list of
the systems' paths is from Go's crypto/x509, root_linux.go.
"""

import os

AUTHORITIES = (
    "/etc/ssl/certs/ca-certificates.crt",  # Debian, Ubuntu, Arch, Gentoo
    "/etc/pki/tls/certs/ca-bundle.crt",  # Fedora, RHEL 6
    "/etc/ssl/ca-bundle.pem",  # openSUSE
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # RHEL 7 and later
    "/etc/ssl/cert.pem",  # Alpine
)

original = os.environ.pop("LD_LIBRARY_PATH_ORIG", None)
if original is None:
    os.environ.pop("LD_LIBRARY_PATH", None)
else:
    os.environ["LD_LIBRARY_PATH"] = original

os.environ["PYINSTALLER_RESET_ENVIRONMENT"] = "1"

found = next((path for path in AUTHORITIES if os.path.exists(path)), AUTHORITIES[0])
os.environ.setdefault("SSL_CERT_FILE", found)
os.environ.setdefault("SSL_CERT_DIR", "/etc/ssl/certs")

has_configuration = "OPENSSL_CONF" in os.environ
os.environ.setdefault("OPENSSL_CONF", os.devnull)
import ssl  # noqa: E402

ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # OpenSSL reads its configuration once, by now
if not has_configuration:
    del os.environ["OPENSSL_CONF"]
