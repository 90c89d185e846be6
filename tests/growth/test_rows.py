"""Checks that the rows are complete, and how their figures are judged."""

import re
import unittest

from cluster import ROOT
from meter import Usage
from report import Result, lines
from rows import GROUPS

ROWS = [row for rows in GROUPS.values() for row in rows]
WITHOUT_ROW = {
    "certificatesigningrequest-cleaner": "acts only after an hour",
    "podcertificaterequest-cleaner": "acts only on old requests",
    "kube-apiserver-serving-clustertrustbundle-publisher": "keeps a single object",
    "self-fencing": "needs a kubelet's promise, and a node that then fails",
    "NodeName": "never rejects a node, because a pod with a node's name is not scheduled",
}


def result(usual: dict[str, float], grown: dict[str, float]) -> Result:
    first, second = ({name: Usage(cpu, 3_000_000, 2_000_000) for name, cpu in it.items()} for it in (usual, grown))
    return Result(first, {"count": second})


class Rows(unittest.TestCase):
    def test_every_controller_and_plugin_has_a_row_or_a_reason(self) -> None:
        tables = ["src/control/controllers/framework/table.rs", "src/control/scheduler/plugins.rs"]
        names = re.findall(r'\bname: "([\w-]+?)(?:-controller)?"', "".join((ROOT / it).read_text() for it in tables))
        self.assertEqual(set(names) - set(WITHOUT_ROW), {name for row in ROWS for name in row.covers.split()})

    def test_names_select_one_row_or_group(self) -> None:
        names = [*GROUPS, *(row.name for row in ROWS)]
        self.assertEqual(len(names), len(set(names)))


class Report(unittest.TestCase):
    def test_the_goal(self) -> None:
        for case, usual, grown, misses in [
            ("linear", {"a": 1}, {"a": 10}, False),
            ("a square", {"a": 1}, {"a": 100}, True),
            ("a square that the sum hides", {"a": 1, "b": 0.03}, {"a": 10, "b": 3}, True),
            ("noise in a small component", {"a": 1, "b": 0.001}, {"a": 10, "b": 0.1}, False),
            ("a component that was idle", {"a": 1, "b": 0}, {"a": 10, "b": 1}, True),
        ]:
            with self.subTest(case):
                self.assertEqual(result(usual, grown).misses_goal(), misses)

    def test_a_repetition_removes_a_disturbance_of_either_size(self) -> None:
        disturbed = result({"a": 1}, {"a": 20}).cheapest(result({"a": 2}, {"a": 10}))
        self.assertEqual(disturbed, result({"a": 1}, {"a": 10}))

    def test_kubernetes_is_compared_at_the_size_that_is_worst_for_trireme(self) -> None:
        self.assertEqual(
            lines("get", "1 × 2", result({"a": 1}, {"a": 20}), result({"a": 4}, {"a": 10})),
            [
                "| **get** | 1 × 2 | 1.00 s, 3 MB (+1) | 20.00 s, 3 MB (+1) | 20.0× | a 20.0× |  |",
                "| … Kubernetes |  | 4.00 s, 3 MB (+1) | 10.00 s, 3 MB (+1) | 2.5× | a 2.5× | 0.5× |",
            ],
        )
