"""Which Traefik values the chart in a newer k3s release would ignore."""

import pytest
import yaml

from homelab.errors import Misunderstood
from homelab.k3s_manager.upgrade.traefik_values import (
    ChartConfig,
    check_values,
    describe_unchecked,
    has_chart,
    parse_config,
)

EVERYTHING = """
globalArguments: [--serversTransport.insecureSkipVerify=true]
ports:
  web: {redirections: {entryPoint: {to: websecure}}}
  websecure: {middlewares: [auth@file], tls: {enabled: true, certResolver: le}}
service: {type: NodePort, externalIPs: [192.0.2.7]}
logs: {access: {enabled: true}}
"""
PORTS = ["ports.websecure.middlewares", "ports.websecure.tls.certResolver", "ports.web.redirections"]
SERVICE = ["service.type", "service.externalIPs"]


def ignored(values, running="v1.33.5+k3s1", goal="v1.37.1+k3s1"):
    problems = check_values(yaml.safe_load(values), running, goal)
    return [path for problem in problems for path in problem.why.partition(" sets ")[2].split(", ")]


@pytest.mark.parametrize(
    ("running", "goal", "paths"),
    [
        ("v1.33.1", "v1.33.5", []),
        ("v1.33.5", "v1.33.6", ["globalArguments"]),
        ("v1.33.8", "v1.33.9", PORTS),
        ("v1.33.9", "v1.33.12", []),
        ("v1.33.5", "v1.33.13", ["globalArguments", *PORTS, *SERVICE]),
        ("v1.33.5", "v1.34.1", []),
        ("v1.34.9", "v1.36.3", []),
        ("v1.36.1", "v1.36.2", SERVICE),
        ("v1.36.3", "v1.37.0", ["logs.access"]),
    ],
)
def test_only_values_that_stop_working_on_the_way_are_reported(running, goal, paths):
    assert ignored(EVERYTHING, f"{running}+k3s1", f"{goal}+k3s1") == paths


@pytest.mark.parametrize(
    ("release", "expected"), [("v1.32.9", False), ("v1.35.1", False), ("v1.35.2", True), ("v1.39.0", True)]
)
def test_chart_version_is_known_for_each_minor_version(release, expected):
    assert has_chart(f"{release}+k3s1", 39) == expected


@pytest.mark.parametrize(
    ("values", "paths"),
    [
        ("ports: {web: {middlewares: [a], http: {middlewares: [a, b]}}}", []),
        ("ports: {web: {middlewares: [a, b], http: {middlewares: [a]}}}", ["ports.web.middlewares"]),
        ("{globalArguments: [--a], additionalArguments: [--b]}", ["globalArguments"]),
        ("{globalArguments: [], service: {type: LoadBalancer}, ports: {web: null}, logs: off}", []),
        ("service: {type: NodePort, spec: {type: NodePort}}", []),
        ("{logs: {access: {filters: {statuscodes: '500'}}}, accessLog: {filters: {statusCodes: '500'}}}", []),
        (
            "ports: {8080: {middlewares: [a]}, a.b: {middlewares: [a]}}",
            ["ports.8080.middlewares", "ports.a.b.middlewares"],
        ),
        ("ports: [web]", []),
    ],
)
def test_value_passes_once_it_is_repeated_at_its_new_path(values, paths):
    assert ignored(values) == paths


@pytest.mark.parametrize(
    ("spec", "values"),
    [
        ({"valuesContent": "a: ["}, {}),
        ({"valuesContent": "- a"}, {}),
        ({"valuesContent": "a: {b: 1, c: 1}", "values": {"a": {"c": 2}}}, {"a": {"b": 1, "c": 2}}),
    ],
)
def test_values_are_read_from_both_fields(spec, values):
    assert parse_config(spec).values == values


@pytest.mark.parametrize(
    ("values", "goal", "is_warned"),
    [
        ({"a": 1}, "v1.35.8", False),
        ({"a": 1}, "v1.35.9", True),
        ({"a": 1}, "v1.38.0", True),
        ({"a": 1}, "v1.31.14", False),
        (None, "v1.38.0", False),
    ],
)
def test_values_are_not_checked_against_a_release_that_is_newer_than_the_table(values, goal, is_warned):
    assert ("not checked" in describe_unchecked(ChartConfig(values), f"{goal}+k3s1")) == is_warned


def test_values_beyond_the_limits_do_not_count_as_empty():
    with pytest.raises(Misunderstood, match="nested more than"):
        parse_config({"valuesContent": "[" * 2000})


def test_impossible_date_in_the_values_is_read_as_text():
    assert parse_config({"valuesContent": "expires: 2032-02-30"}).values == {"expires": "2032-02-30"}
