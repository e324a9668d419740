from support.remote_schedule import shell_fixture, write_env_fixture  # noqa: F401
