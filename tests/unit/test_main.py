"""main.py stays a short script, and the operations run the same pass as it does."""

import ast
import inspect

from homelab import main, phases


def list_calls(function):
    """Return the source of the call that each statement makes, with the private helpers of `phases` expanded."""
    calls = []
    for statement in ast.parse(inspect.getsource(function)).body[0].body:
        call = getattr(statement, "value", None)
        if not isinstance(call, ast.Call):
            continue
        name = ast.unparse(call.func)
        if name.startswith("_"):
            calls += list_calls(getattr(phases, name))
        else:
            calls.append(ast.unparse(call).removeprefix("phases."))
    return calls


def test_operations_run_the_same_steps_as_a_run_in_the_same_order():
    run = list_calls(main.run)
    start = run.index("resumption.settle_unfinished(context, resumption.RUN)") + 1
    end = run.index("unresponsive_vms.repair(context, plan, found, assume_yes=assume_yes)")

    assert list_calls(phases.reconcile) == run[start:end]


def test_main_has_at_most_120_lines_and_no_class():
    source = inspect.getsource(main)

    assert len(source.splitlines()) <= 120
    assert not any(isinstance(node, ast.ClassDef) for node in ast.walk(ast.parse(source)))
