"""The output of a Go panic: the reason, followed by the stack of every goroutine."""

from __future__ import annotations

from collections.abc import Iterator

_SOURCE = "/go/src/github.com/k3s-io/k3s"
_CALLS = (
    ("github.com/k3s-io/k3s/pkg/cluster.(*Cluster).Start.func1()", "pkg/cluster/cluster.go:103 +0x175"),
    ("k8s.io/apimachinery/pkg/util/wait.BackoffUntil(0xc000d5e1a0, 0x1)", "vendor/k8s.io/wait/backoff.go:227 +0xaf"),
    ("go.uber.org/zap/zapcore.(*CheckedEntry).Write(0xc00211c0d0, {0x0, 0x0, 0x0})", "vendor/zap/entry.go:234 +0x49b"),
    ("net/http.(*conn).serve(0xc001c4e140, {0x6d89f40, 0xc000d14c60})", "vendor/net/http/server.go:2092 +0x5d0"),
)
_GOROUTINES = 12


def panic_lines(reason: str) -> Iterator[str]:
    """The lines for the journal, some 130 of them."""
    yield f"panic: {reason}"
    yield from _stacks()


def bus_error_lines() -> Iterator[str]:
    """The lines of a program that has read past the end of a mapped file."""
    yield "unexpected fault address 0x7f9fd4444000"
    yield "fatal error: fault"
    yield "[signal SIGBUS: bus error code=0x2 addr=0x7f9fd4444000 pc=0x2b350b3]"
    yield from _stacks()


def _stacks() -> Iterator[str]:
    for number in range(1, _GOROUTINES + 1):
        yield f"goroutine {number * 37} [{'running' if number == 1 else 'select'}]:"
        for call, place in _CALLS:
            yield call
            yield f"\t{_SOURCE}/{place}"
        yield "created by github.com/k3s-io/k3s/pkg/cluster.(*Cluster).Start in goroutine 1"
        yield f"\t{_SOURCE}/pkg/cluster/cluster.go:98 +0x61b"
