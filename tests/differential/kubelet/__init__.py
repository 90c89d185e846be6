"""The part kubelet."""

import argparse


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Adds this part's options."""
