"""After `create-cluster` or `kubeconfig`, plain kubectl works, and no file of the user's is changed for that."""

import json
import re
import shutil
import subprocess

import pytest
import yaml

EXPORT = "export KUBECONFIG=~/kubeconfig && kubectl get nodes\n"
needs_kubectl = pytest.mark.skipif(not shutil.which("kubectl"), reason="kubectl is not installed")


@pytest.fixture
def default(homelab):
    return homelab.home / ".kube" / "config"


@pytest.fixture
def of_work(lab, default):
    """The content of the user's own ~/.kube/config."""
    default.parent.mkdir()
    default.write_text(lab.kubeconfig("foreign").read_text())
    return default.read_text()


def nodes_shown_by(line, homelab):
    """Run the line in a new shell, and return the Ready nodes that it shows."""
    environment = {"HOME": str(homelab.home), "PATH": shutil.which("kubectl").rpartition("/")[0]}
    done = subprocess.run(["/bin/sh", "-c", line], env=environment, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return re.findall(r"^(\S+) +Ready", done.stdout, re.MULTILINE)


def authority_in(file):
    return yaml.safe_load(file.read_text())["clusters"][-1]["cluster"]["certificate-authority-data"]


@needs_kubectl
def test_private_kubeconfig_is_created_if_none_exists(homelab, default):
    run = homelab("kubeconfig")

    assert (run.exit_code, run.out) == (0, "kubectl get nodes\n")
    assert nodes_shown_by(run.out, homelab) == ["k3s-server"]
    assert (default.stat().st_mode & 0o777, default.parent.stat().st_mode & 0o777) == (0o600, 0o700)
    assert json.loads(homelab("kubeconfig", "--json").out)["command"] == "kubectl --kubeconfig ~/kubeconfig get nodes"


@needs_kubectl
@pytest.mark.parametrize("has_other_current_context", [False, True])
def test_file_of_the_user_stays_and_the_last_line_makes_kubectl_work(
    homelab, default, of_work, has_other_current_context
):
    if has_other_current_context:
        (homelab.home / "kubeconfig").write_text(of_work)

    run = homelab("kubeconfig")

    assert default.read_text() == of_work
    assert "Your ~/.kube/config does not point to this cluster, and was left unchanged." in run.err
    assert run.out == EXPORT or has_other_current_context
    assert nodes_shown_by(run.out, homelab) == ["k3s-server"]


def test_dangling_symlink_is_left_alone(homelab, default):
    default.parent.mkdir()
    default.symlink_to(homelab.home / "unmounted" / "config")

    assert homelab("kubeconfig").out == EXPORT
    assert not default.exists()


def test_file_that_kubectl_cannot_read_either_stays(homelab, default):
    default.parent.mkdir()
    default.write_bytes(b"\xff")

    assert homelab("kubeconfig").out == EXPORT


def test_user_who_has_set_kubeconfig_gets_no_file_that_would_change_the_current_context(lab, homelab, default):
    file = lab.write_env(homelab.home / ".env")

    other = homelab.with_file(file, {"KUBECONFIG": f"{default}:{lab.kubeconfig('foreign')}"}, "kubeconfig")
    same = homelab.with_file(file, {"KUBECONFIG": str(homelab.home / "kubeconfig")}, "kubeconfig")

    assert (other.out, same.out) == (EXPORT, "kubectl get nodes\n")
    assert not default.exists()


def test_directory_that_cannot_be_created_is_a_warning(homelab, default):
    default.parent.touch()

    run = homelab("kubeconfig")

    assert (run.exit_code, run.out) == (0, EXPORT)
    assert f"warning: {default} cannot be written" in run.err


@pytest.mark.parametrize("is_changed", [False, True])
def test_file_that_homelab_wrote_follows_a_new_cluster_until_the_user_changes_it(lab, homelab, default, is_changed):
    homelab("kubeconfig")
    default.write_text(default.read_text() + "preferences: {}\n" * is_changed)
    first = authority_in(default)
    lab.reset()

    run = homelab("kubeconfig")

    assert run.exit_code == 0, run.text
    assert authority_in(homelab.home / "kubeconfig") != first
    assert authority_in(default) == (first if is_changed else authority_in(homelab.home / "kubeconfig"))


def test_every_file_that_homelab_wrote_is_renewed_even_if_one_cannot_be_written(homelab, default):
    usual, extra, stuck = (homelab.home / name for name in ("kubeconfig", "extra", "stuck"))
    homelab("kubeconfig")
    for file in (extra, stuck):
        homelab("kubeconfig", "--output", str(file))
    current = usual.read_text()
    for file in (default, extra, stuck):
        file.write_text(re.sub(r"(client-certificate-data:) \S+", r"\1 b2xk", current))
    (homelab.home / ".stuck.new").mkdir()

    run = homelab("kubeconfig", "--output", str(usual))

    assert (run.exit_code, default.read_text(), extra.read_text()) == (0, current, current)
    assert f"warning: {stuck} cannot be written" in run.err


def test_cluster_of_a_second_env_does_not_replace_the_first(lab, homelab, default):
    homelab("kubeconfig")
    first = default.read_text()
    lab.reset()

    run = homelab.with_file(lab.write_env(homelab.home / "second.env"), {}, "kubeconfig")

    assert default.read_text() == first
    assert "kubectl config use-context homelab-2" in run.out


@pytest.mark.parametrize("is_changed", [False, True])
def test_destroy_deletes_the_file_with_its_cluster_unless_the_user_has_changed_it(lab, homelab, default, is_changed):
    lab.reset("self-founded")
    homelab("kubeconfig")
    default.write_text(default.read_text() + "preferences: {}\n" * is_changed)

    run = homelab("destroy", "--yes", "pve1")

    assert run.exit_code == 0, run.text
    assert default.exists() == is_changed
    assert ("Deleted ~/.kube/config, which homelab had written" in run.err) != is_changed
    assert ("On this machine: ~/.kube/config" in run.out) != is_changed


def test_destroy_keeps_the_file_of_a_surviving_cluster(lab, homelab, default):
    lab.reset("healthy", without="pve2+pve3", datastore="sqlite")
    homelab("kubeconfig")
    assert homelab("--node", "pve1").exit_code == 0

    assert homelab("destroy", "--yes", "pve1").exit_code == 0
    assert default.exists()


@pytest.mark.parametrize(("system", "said"), [("linux", "snap install kubectl"), ("darwin", "brew install kubectl")])
def test_missing_kubectl_is_reported_with_where_to_get_it(lab, homelab, monkeypatch, system, said):
    homelab("kubeconfig")  # loads the libraries, which look at the platform
    monkeypatch.setattr("sys.platform", system)

    run = homelab.with_file(lab.write_env(homelab.home / ".env"), {"PATH": str(homelab.home)}, "kubeconfig")

    assert re.search(f"(?s)kubectl is not installed.*{said}.*https://kubernetes.io/", run.err)
    assert run.out == "kubectl get nodes\n"


@pytest.mark.parametrize("name", ["-", "/dev/stdout"])
@pytest.mark.core
def test_kubeconfig_goes_to_stdout_and_into_no_file(homelab, name):
    run = homelab("kubeconfig", "--output", name)

    assert [path.name for path in homelab.home.iterdir()] == ["lab.env"]
    homelab("kubeconfig")
    assert (run.exit_code, run.out, run.err) == (0, (homelab.home / "kubeconfig").read_text(), "")
    assert homelab("kubeconfig", "--output", name, "--json").exit_code == 2
