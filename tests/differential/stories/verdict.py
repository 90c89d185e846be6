"""Decides whether a story's differences count, and shrinks a story that differs."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from cluster import Failure
from difference import Difference

from stories.play import Outcome, signature
from stories.story import Story

Player = Callable[[Story], Outcome]
ATTEMPTS = 3


def undisturbed(play: Callable[[], Outcome]) -> Outcome:
    """Plays a story again if a connection broke, or an overloaded machine delayed its heartbeats."""
    for _ in range(ATTEMPTS - 1):
        with suppress(Failure):
            return play()
    return play()


def confirm(play: Player, story: Story, first: Outcome, replays: int) -> tuple[Outcome, list[Difference]]:
    """Returns the differences that every play shows, and those of the first play that did not repeat.

    Kubernetes breaks some ties at random and has races of its own. Neither comes out the same way each time.
    """
    last, common = first, first.findings
    for _ in range(replays):
        if common:
            last = play(story)
            common = [finding for finding in common if finding in last.findings]
    dismissed = [difference for index, difference in first.findings if (index, difference) not in common]
    return Outcome(common, last.ending), dismissed


def shrink(play: Player, story: Story, index: int, wanted: str) -> Story:
    """Returns a story from which no step can be removed without losing the difference with the signature `wanted`.

    The removal of each step is tried at the same time. Then as many of the spare steps as possible are removed at once.
    """

    def differs(candidate: Story) -> bool:
        return bool(candidate) and any(signature(one) == wanted for _, one in play(candidate).findings)

    story = story[: index + 1]
    while True:
        with ThreadPoolExecutor(len(story)) as pool:
            tried = pool.map(differs, [_without(story, [at]) for at in range(len(story))])
            spare = [at for at, is_spare in enumerate(tried) if is_spare]
        if not spare:
            return story
        while len(spare) > 1 and not differs(_without(story, spare)):
            spare = spare[len(spare) // 2 :]
        story = _without(story, spare)


def _without(story: Story, indexes: list[int]) -> Story:
    return [step for index, step in enumerate(story) if index not in indexes]
