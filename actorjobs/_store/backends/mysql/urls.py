"""The options of MySQL and MariaDB URLs."""

OPTIONS = (
    "ssl",
    "ssl-mode",
    "ssl_mode",
    "sslaccept",
    "ssl_ca",
    "ssl_cert",
    "ssl_key",
    "allow_public_key_retrieval",
    "enable_cleartext_plugin",
    "charset",
    "unix_socket",
    "connect_timeout",
    "pool_size",
)
