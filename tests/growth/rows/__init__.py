"""The rows of the table, in groups."""

from rows import access, controllers, definitions, master, network, scheduler, verbs, workloads

GROUPS = {
    "verbs": verbs.ROWS,
    "definitions": definitions.ROWS,
    "access": access.ROWS,
    "workloads": workloads.ROWS,
    "controllers": controllers.ROWS,
    "scheduler": scheduler.ROWS,
    "network": network.ROWS,
    "master": master.ROWS,
}
