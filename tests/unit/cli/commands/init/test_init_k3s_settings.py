"""The k3s flags that `init` recovers from a VM."""

import pytest

from homelab.cli.commands.init.defaults import EnvSetting, render_env
from homelab.cli.commands.init.k3s_settings import to_env_value
from homelab.config.k3s_args import server_args
from homelab.config.writer import read_existing_settings
from homelab.k3s_manager.flags import args_file
from homelab.model.settings import Role


@pytest.mark.parametrize(
    "text",
    [
        "--disable traefik --secrets-encryption --disable servicelb --embedded-registry=false",
        "--cluster-cidr 10.52.0.0/16,fd00::/56 --write-kubeconfig-mode 0644 --node-label a=b",
        "--etcd-snapshot-schedule-cron '0 */6 * * *' --kubelet-arg '--eviction-hard=memory.available<5%'",
        """--etcd-s3-secret-key "it's #1 $a \\b" --default-local-storage-path /mnt/größe""",
    ],
)
def test_recovered_flags_give_the_same_drop_in_again(text, tmp_path):
    drop_in = args_file.render(server_args(text))
    value = to_env_value(drop_in.encode().decode("latin-1"), Role.SERVER)
    file = tmp_path / ".env"
    file.write_text(render_env([[EnvSetting("K3S_SERVER_ARGS", value)]], "2026-01-01"))

    assert args_file.render(server_args(read_existing_settings(file).values["K3S_SERVER_ARGS"])) == drop_in


@pytest.mark.parametrize("drop_in", ["[", "token: mine", 'tls-san: "a\\u001b"', "etcd-s3-secret-key: a${HOME}"])
def test_edited_drop_in_that_env_cannot_express_is_not_recovered(drop_in):
    assert to_env_value(drop_in, Role.SERVER) is None
