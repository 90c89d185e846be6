"""The series that a release runs has all pairs. The sequences that have found faults are files beside it."""

import unittest
from pathlib import Path

import plan

STORIES = plan.series(plan.SERIES)


class Series(unittest.TestCase):
    def test_has_every_pair(self):
        seen = {pair for story in STORIES for step in story for pair in step.pairs}
        self.assertEqual(seen, plan.all_pairs())
        self.assertIn("restore_witness:tunnel=wireguard", seen)
        self.assertIn("undo lacks nat=yes", plan.report(seen - {"undo:nat=yes"}))

    def test_a_seed_has_one_story(self):
        self.assertEqual(plan.series(7)[-1], STORIES[6])

    def test_every_operation_is_a_function(self):
        script = (Path(__file__).parent / "../hosts.d/operations.sh").read_text()
        self.assertEqual([name for name in plan.OPERATIONS if f"\n{name}() " not in script], [])
