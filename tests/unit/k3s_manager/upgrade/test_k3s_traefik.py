"""The changes that an upgrade from Traefik 2 to Traefik 3 requires, and how its objects are copied."""

import subprocess

import pytest
import yaml

from homelab.k3s_manager.upgrade.traefik import (
    Traefik2Objects,
    check_traefik_3,
    find_v2_matchers,
    upgrades_to_traefik_3,
)

ROUTES = Traefik2Objects(("ingressroutes.traefik.containo.us",), ("IngressRoute web/photos",))
LISTED = """\
apiVersion: v1
items:
- apiVersion: traefik.containo.us/v1alpha1
  kind: IngressRoute
  metadata:
    annotations:
      kubectl.kubernetes.io/last-applied-configuration: |
        {"apiVersion":"traefik.containo.us/v1alpha1","kind":"IngressRoute","metadata":{"name":"photos"}}
    name: photos
    namespace: web
    resourceVersion: "4711"
    uid: 2f0b6f0e-6c1c-4b41-9d2e-111111111111
  spec:
    routes: []
kind: List
metadata:
  resourceVersion: ""
"""


@pytest.mark.parametrize(
    ("running", "goal", "is_so"),
    [
        ("v1.31.14+k3s1", "v1.32.1+k3s1", False),
        ("v1.31.14+k3s1", "v1.33.5+k3s1", True),
        ("v1.32.1+k3s1", "v1.32.2+k3s1", True),
        ("v1.32.2+k3s1", "v1.34.9+k3s1", False),
    ],
)
def test_traefik_3_comes_with_one_release(running, goal, is_so):
    assert upgrades_to_traefik_3(running, goal) == is_so


@pytest.mark.parametrize(("tag", "is_refused"), [("", False), ("v2.11.8", True), ("2.10", True), ("v3.3.2", False)])
def test_image_of_traefik_2_is_refused(tag, is_refused):
    assert bool(refusals_with({"image": {"tag": tag}})) == is_refused


def refusals_with(values, old_rules=()):
    return check_traefik_3(Traefik2Objects(old_rules=old_rules, values=values), "v1.31.14+k3s1", "v1.32.9+k3s1")


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ("ports: {web: {redirectTo: {port: websecure}}}", "ports.web.redirectTo"),
        ("ports: {ssh: {expose: true}, web: null}", "ports.ssh.expose to true"),
        ("certResolvers: {le: {email: me@home}}", "certResolvers"),
        ("{certResolvers: {}, ports: {ssh: {expose: {default: true}}}, image: traefik}", None),
    ],
)
def test_values_with_which_the_new_chart_is_not_installed_are_named(values, named):
    whys = [problem.why for problem in refusals_with(yaml.safe_load(values))]

    assert whys == ([f"the HelmChartConfig traefik sets {named}"] if named else [])


@pytest.mark.parametrize(
    ("rule", "old"),
    [
        ("Host(`a.home`) && (PathPrefix(`/a,b`) || !Path(`/(x)`))", []),
        ("Host(`a.home`, `b.home`) && PathPrefix(`/`)", ["Host(`a.home`, `b.home`)"]),
        ('!(Method("GET","PUT"))', ['Method("GET","PUT")']),
        ("HostRegexp(`{name:[a-z]+}.home`)", ["HostRegexp(`{name:[a-z]+}.home`)"]),
        ("HostRegexp(`^[a-z]{2,3}\\.home$`)", []),
        ("Path(`/users/{id}`)", ["Path(`/users/{id}`)"]),
        ("Headers(`X-A`, `1`) || Header(`X-A`, `1`) || HostHeader(`a`)", ["Headers(`X-A`, `1`)", "HostHeader(`a`)"]),
        ("Query(`mobile=true`) || Query(`mobile`, `a=b`)", ["Query(`mobile=true`)"]),
        ("HostSNI(`*`) || HostSNI(`a`,`b`)", ["HostSNI(`a`,`b`)"]),
    ],
)
def test_parts_of_a_rule_that_only_traefik_2_reads_are_found(rule, old):
    assert list(find_v2_matchers(rule)) == old


@pytest.mark.parametrize(
    ("values", "cure"),
    [(None, "create -f -"), ({}, "edit helmchartconfig"), ({"core": {"defaultRuleSyntax": "v2"}}, "")],
)
def test_old_rules_pass_once_the_chart_is_configured_to_keep_their_syntax(values, cure):
    found = refusals_with(values, ("IngressRoute web/photos: HostHeader(`a`)",))

    assert [cure in problem.cure for problem in found] == ([True] if cure else [])


def test_objects_are_copied_by_the_command_in_the_message():
    (problem,) = check_traefik_3(ROUTES, "v1.31.14+k3s1", "v1.32.9+k3s1")
    edit = problem.cure.partition(" | ")[2].partition(" | ")[0]

    copied = subprocess.run(["sh", "-c", edit], input=LISTED, capture_output=True, text=True, check=True).stdout

    (route,) = yaml.safe_load(copied)["items"]
    assert (route["apiVersion"], route["spec"]) == ("traefik.io/v1alpha1", {"routes": []})
    assert set(route["metadata"]) == {"annotations", "name", "namespace"}


def test_much_older_cluster_goes_first_to_a_release_whose_traefik_reads_both_groups():
    (problem,) = check_traefik_3(ROUTES, "v1.25.4+k3s1", "v1.32.9+k3s1")

    assert problem.cure.splitlines()[1].endswith("upgrade --to v1.31")
