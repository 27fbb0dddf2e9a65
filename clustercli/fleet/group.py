"""The command `clustercli fleet`."""

from __future__ import annotations

import typer

from clustercli.fleet.commands import engines, fabric, models, nodes
from clustercli.groups import new_group


def register(app: typer.Typer) -> None:
    group = new_group("Manage GPU nodes, their models and their fabrics.")
    for module in (nodes, engines, models, fabric):
        module.register(group)
    app.add_typer(group, name="fleet")
    # The operator's manual gives `fleet fabrics test` this name.
    app.command("fabric-test", hidden=True)(fabric.fabric_test)
