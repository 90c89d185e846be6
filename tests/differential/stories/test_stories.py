"""Tests of the parts of the judge that need no cluster."""

import unittest

import yaml
from cluster import Failure, Json
from difference import Difference, between

from stories import actions, manifests, story, subjects, verdict
from stories.play import Outcome, signature
from stories.races import is_race
from stories.view import Names, View, essence, view

FAULT = Difference("/Job/job/status/failed", 1, None)


class Generator(unittest.TestCase):
    def test_a_seed_determines_a_valid_story_that_survives_printing(self) -> None:
        texts = set()
        for seed in range(1, 201):
            _, steps = subjects.generate(seed)
            actions.check(steps)
            self.assertEqual(steps, subjects.generate(seed)[1])
            self.assertEqual(steps, yaml.safe_load(text := story.dump(steps)))
            texts.add(text)
        self.assertEqual(len(texts), 200)

    def test_a_wrong_step_is_refused(self) -> None:
        for step in ("{make: Pod/a}", "{create: Pods/a}", "{create: Node/n1}", "{report: Pod/a, state: odd}"):
            with self.subTest(step), self.assertRaises(Failure):
                actions.check([yaml.safe_load(step)])

    def test_a_patch_keeps_the_container_and_the_story_s_toleration(self) -> None:
        current = manifests.create("Deployment", "web", {"slots": 1})
        patch = manifests.patch("Deployment", {"image": "v2", "pod": {"tolerations": [], "hostname": None}}, current)
        container = {"name": "c", "image": "v2", "resources": {"limits": {manifests.SLOT: 1}}}
        expected = {"containers": [container], "tolerations": [manifests.TOLERATION], "hostname": None}
        self.assertEqual(patch, {"spec": {"template": {"spec": expected}}})


class Verdict(unittest.TestCase):
    def test_shrinking_keeps_only_the_steps_that_matter(self) -> None:
        def play(steps: story.Story) -> Outcome:
            numbers = {step["wait"] for step in steps}
            return Outcome([(0, FAULT)] if {2, 6} <= numbers and numbers & {3, 4} else [])

        short = verdict.shrink(play, [{"wait": number} for number in range(10)], 8, signature(FAULT))
        self.assertEqual([step["wait"] for step in short], [2, 3, 6])

    def test_only_a_difference_of_every_play_counts(self) -> None:
        race = Difference("/nodes/web", "$n1", "$n2")
        replays = iter([Outcome([(1, FAULT), (2, race)]), Outcome([(1, FAULT)])])
        outcome, dismissed = verdict.confirm(lambda _: next(replays), [], Outcome([(1, FAULT), (2, race)]), 2)
        self.assertEqual((outcome.findings, dismissed), ([(1, FAULT)], [race]))


def _pod(*owners: str, deleted: str | None = "TIME") -> Json:
    references = [{"kind": "Job", "name": name} for name in owners]
    return {"Job/live": {}, "Pod/p": {"metadata": {"ownerReferences": references, "deletionTimestamp": deleted}}}


def _events(*reasons: str) -> Json:
    return {"events": {f"CronJob/c/Normal {reason}": True for reason in reasons}}


class Races(unittest.TestCase):
    def test_a_race_excuses_no_similar_difference(self) -> None:
        for upstream, ours, expected in [
            (_pod("a"), _pod("a", "b"), True),
            (_pod("a"), _pod("b"), True),
            (_pod(), _pod("a"), False),
            (_pod("live"), _pod("live", "b"), False),
            (_pod("a", deleted=None), _pod("a", "b", deleted=None), False),
            (_events("MissingJob", "SuccessfulDelete"), _events("SuccessfulDelete"), True),
            (_events("SuccessfulDelete"), _events("MissingJob", "SuccessfulDelete"), False),
            (_events("MissingJob"), _events(), False),
            ({"message": "exceeded quota: a, used: 1"}, {"message": "exceeded quota: b, used: 2"}, True),
            ({"message": "exceeded quota: a, used: 1"}, {"message": "exceeded quota: a, used: 2"}, False),
            ({"message": "exceeded quota: a, used: 1"}, {}, False),
        ]:
            with self.subTest(upstream=upstream, ours=ours):
                self.assertEqual([is_race(one, upstream, ours) for one in between(upstream, ours)], [expected])


def _side(prefix: str, digest: str, pods: dict[str, tuple[str, str]]) -> View:
    names = Names(prefix)
    names.learn("ReplicaSet", {"metadata": {"labels": {"pod-template-hash": digest}}})
    objects: dict[tuple[str, str], Json] = {}
    for suffix, (node, phase) in pods.items():
        item = manifests.create("Pod", name := f"web-{digest}-{suffix}", {"pod": {"nodeName": prefix + node}})
        item["metadata"]["labels"] = {"app": "web", "pod-template-hash": digest}
        objects["Pod", name] = {**item, "status": {"phase": phase, "startTime": suffix}}
    return view(objects, {key: names.tree(essence("Pod", item)) for key, item in objects.items()}, [], names)


class Views(unittest.TestCase):
    FIRST = _side("st1-1a-", "5d59d67564", {"b2xkq": ("n1", "Running"), "zzzzz": ("n2", "Pending")})

    def test_names_hashes_and_times_are_not_compared(self) -> None:
        second = _side("st1-1b-", "77f8c9b6d", {"ccccc": ("n2", "Pending"), "w7m4t": ("n1", "Running")})
        self.assertEqual(self.FIRST, second)

    def test_the_pod_of_a_node_is_an_open_choice(self) -> None:
        second = _side("st1-1b-", "77f8c9b6d", {"ccccc": ("n1", "Pending"), "w7m4t": ("n2", "Running")})
        self.assertEqual((self.FIRST.outline, self.FIRST.details), (second.outline, second.details))
        self.assertNotEqual(self.FIRST.choices, second.choices)

    def test_states_and_nodes_are_compared(self) -> None:
        second = _side("st1-1b-", "77f8c9b6d", {"ccccc": ("n1", "Running"), "w7m4t": ("n1", "Running")})
        paths = [difference.path for difference in between(self.FIRST.outline, second.outline)]
        self.assertEqual(paths, ["/nodes/web", "/objects/Pod/web-h1-*"])
