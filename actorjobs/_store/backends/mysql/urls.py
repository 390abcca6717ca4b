"""The options of MySQL and MariaDB URLs."""

OPTIONS = ("ssl", "ssl-mode", "ssl_mode", "sslaccept", "ssl_ca", "ssl_cert", "ssl_key", "connect_timeout", "pool_size")
