"""The finding `out-of-memory`, and the situations in which it stays silent."""

import pytest

from homelab.health_checker.findings.checks import CHECKS, Tier, collect
from homelab.model import DAY_S, K3sFacts
from homelab.model.health import HealthKind
from homelab.state.vm_notes import format_time
from unit.builders import k3s_node
from unit.surveys import survey_of
from unit.system_objects import NOW

KIND = HealthKind.OUT_OF_MEMORY


def pod(name="photos", owner="", ago_s=600, state="lastState", group="container", limits=None, **end):
    kind, _, owner_name = owner.partition("/")
    owners = [{"kind": kind, "name": owner_name}] if owner else []
    spec = {"nodeName": "a", "containers": [{"name": "proxy", "resources": {"limits": {"memory": "1Mi"}}}]}
    spec.setdefault(f"{group}s", []).append(
        {"name": "main", "image": "main:1", "resources": {"limits": limits} if limits else {}}
    )
    terminated = {"reason": "OOMKilled", "exitCode": 137, "finishedAt": format_time(NOW - ago_s), **end}
    return {
        "metadata": {"namespace": "media", "name": name, "ownerReferences": owners},
        "spec": spec,
        "status": {f"{group}Statuses": [{"name": "main", state: {"terminated": terminated}}]},
    }


def one_off(name, owner="", image="photos", policy="Never"):
    killed = pod(name, owner, state="state")
    killed["spec"]["restartPolicy"] = policy
    killed["spec"]["containers"][-1]["image"] = image
    return killed


def check(*pods, tier=Tier.DAILY, has_oom_guard=False):
    survey = survey_of(k3s=K3sFacts(is_wanted=True, nodes=(k3s_node("a"),)))
    survey.context.clock.now = lambda: NOW
    survey.context.config.guest.has_oom_guard = has_oom_guard
    survey.k3s.stream_pods = lambda: iter(pods)
    return collect(survey, tier, [one for one in CHECKS if one.kind is KIND])


@pytest.mark.parametrize(
    "killed",
    [
        pytest.param(pod(), id="bare-pod"),
        pytest.param(pod(owner="Node/a"), id="static-pod"),
        pytest.param(pod("photos-7d9c5b6f4-x2x8k", "ReplicaSet/photos-7d9c5b6f4"), id="deployment"),
        pytest.param(pod("photos-0", "StatefulSet/photos"), id="stateful-set"),
        pytest.param(pod("photos-1", "Cluster/photos"), id="operator"),
        pytest.param(pod("photos-29348640-x2x8k", "Job/photos-29348640", state="state"), id="cron-job"),
        pytest.param(one_off("x-29348640-x2x8k", "Job/photos-29348640", "python:3"), id="cron-job-keeps-its-name"),
        pytest.param(one_off("import-x7k2p-b2r6s", "Job/import-x7k2p", policy="OnFailure"), id="generated-job"),
        pytest.param(one_off("runner-zx8-project-4-0", image="registry.lan:5000/ci/photos:3"), id="ci-runner"),
        pytest.param(one_off("wf-9tbvw", "Workflow/wf-9tbvw", "photos@sha256:12ab"), id="workflow"),
        pytest.param(pod(group="initContainer"), id="init-container-or-sidecar"),
        pytest.param(pod(ago_s=1.5 * DAY_S), id="daily-kill-is-late"),
        pytest.param(pod(ago_s=-60), id="clock-of-the-node-is-ahead"),
    ],
)
def test_kill_names_the_app_and_leaves_the_cluster_healthy(killed):
    health = check(killed)

    (finding,) = health.findings
    assert (finding.key, finding.is_failure, health.is_healthy) == ("out-of-memory:media/photos", False, True)


def test_each_app_has_one_finding_about_its_latest_kill():
    pods = [pod(f"photos-{ago_s}", "DaemonSet/photos", ago_s) for ago_s in (900, 300, 600)]

    job, photos = check(*pods, pod("import-2-x2x8k", "Job/import-2")).findings

    assert job.subject == "media/import-2"
    assert photos.problem.why == "that last happened 5m ago, on a"
    assert photos.problem.cure.endswith("kubectl -n media describe pod photos-300")


@pytest.mark.parametrize(
    ("limits", "advice"),
    [({"memory": "256Mi"}, "Raise its memory limit of 256Mi"), ({"cpu": "1"}, "Give it a memory limit")],
)
def test_advice_depends_on_the_limit_of_the_killed_container(limits, advice):
    (finding,) = check(pod(limits=limits)).findings

    assert finding.problem.cure.startswith(advice)
    assert "OOM_GUARD" not in finding.problem.cure


def test_memory_guard_is_named_as_a_possible_cause_while_it_is_on():
    (finding,) = check(pod(), has_oom_guard=True).findings

    assert finding.problem.cure.startswith("OOM_GUARD may be the cause")
    assert "help An app takes all memory`" in finding.problem.cure
    assert "Give it a memory limit" in finding.problem.cure


@pytest.mark.parametrize(
    "other", [pod(ago_s=2 * DAY_S), pod(finishedAt=None), pod(reason="Error"), pod() | {"status": {"phase": "Pending"}}]
)
def test_old_kills_and_other_states_are_no_finding(other):
    health = check(other)

    assert (health.findings, health.checked) == ((), {KIND})


def test_malformed_pod_does_not_end_a_warning():
    assert not check(pod() | {"spec": None}).checked


def test_frequent_runs_do_not_read_all_pods():
    assert not check(pod(), tier=Tier.OFTEN).checked
